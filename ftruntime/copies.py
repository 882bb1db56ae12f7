"""Stops a launched script that trains without joining the job, since each replica would train its own copy.

A script may step an optimizer before it joins, for example to fit a probe. So only one that has imported
neither the ``Trainer`` nor an adapter is stopped, and not by a step on zeros that only creates state.
This module imports no torch, because a script may set variables before it does.
"""

from __future__ import annotations

import gc
import os
import sys
from typing import Any, Final
from weakref import WeakSet

from .after_import import when_imported

BAD_INPUT: Final = 2
JOB: Final = "ftruntime.train.job"
PACKAGES: Final = ("fthsdp", "ftruntime", "ftruntime.train")  # which import the Trainer only on its first use
# By a module that the script has imported; the first one counts.
REMEDIES: Final = {
    "deepspeed.runtime": "DeepSpeed is not supported (docs/frameworks.md)",
    "torchtitan.trainer": "launch -m fthsdp.titan in place of -m torchtitan.train (docs/frameworks.md)",
    "transformers.trainer": "use fault_tolerant(Trainer), from fthsdp.huggingface (docs/frameworks.md)",
    "megatron.core": "train through MegatronJob, from fthsdp.megatron (docs/frameworks.md)",
    "lightning.pytorch": "Lightning's Trainer is not supported, so convert the loop (docs/frameworks.md)",
    "pytorch_lightning": "Lightning's Trainer is not supported, so convert the loop (docs/frameworks.md)",
    "torch": "import fthsdp's Trainer first, and train through it (docs/train.md)",
}
_drivers = WeakSet[Any]()


def refuse_copies() -> None:
    """Watch the optimizers of this rank until it imports the job, if that has several replicas."""
    if os.environ.get("FTHSDP_REPLICAS", "1") != "1":
        when_imported("torch.optim.optimizer", _watch_steps)


def _watch_steps() -> None:
    handle = sys.modules["torch.optim.optimizer"].register_optimizer_step_pre_hook(_refuse_step)
    when_imported(JOB, handle.remove)


def _refuse_step(optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    packages = [sys.modules[name] for name in PACKAGES if name in sys.modules]
    if any(value is package for value in vars(sys.modules["__main__"]).values() for package in packages):
        return
    if _has_driver():
        return
    gradients = (param.grad for group in optimizer.param_groups for param in group["params"])
    has_closure = any(map(callable, (*args[1:], *kwargs.values())))
    if has_closure or any(gradient is not None and _has_values(gradient) for gradient in gradients):
        remedy = next(remedy for module, remedy in REMEDIES.items() if module in sys.modules)
        print(
            f"the script steps {type(optimizer).__name__} without having joined the job, so each replica "
            f"would train its own copy: {remedy}",
            file=sys.stderr,
            flush=True,
        )
        raise SystemExit(BAD_INPUT)


def _has_driver() -> bool:
    """Return whether the script has joined through a ``Driver`` of its own, without a ``Job``."""
    if not _drivers and (module := sys.modules.get("ftruntime.driver.process")) is not None:
        _drivers.update(one for one in gc.get_objects() if issubclass(type(one), module.Driver))
    return bool(_drivers)


def _has_values(gradient: Any) -> bool:
    """Return whether this rank's part of ``gradient`` is not all zeros. It uses no collective."""
    return bool(gradient.is_sparse or getattr(gradient, "to_local", lambda: gradient)().any())

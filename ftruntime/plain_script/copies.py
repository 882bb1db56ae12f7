"""Stops a launched script that trains without joining the job, since each replica would train its own copy.

A script may step an optimizer before it joins, for example to fit a probe. So at the first step the source of
the loaded modules is searched for ``JOINERS``, the names such as ``Trainer`` by which a script joins. If one
is found, the script goes on with a warning. A step on zeros, which only creates the optimizer's state, does
not count. This module imports no torch, because a script may set variables before it does.
"""

import ast
import inspect
import os
import sys
from importlib.util import decode_source
from types import ModuleType
from typing import Any, Final

from ..health.exit_status import FOR_GOOD
from ..health.step_count import callers, watch_until_joined
from ..system.after_import import when_imported

PACKAGES: Final = ("fthsdp", "ftruntime", "_fthsdp")
NOT_THE_SCRIPTS: Final = frozenset(
    (*PACKAGES, *sys.stdlib_module_names, "conformance", "emulator", "faultinject", "sitecustomize", "torch")
)
JOINERS: Final = ("Trainer", "Job", "Driver", "MegatronJob", "FaultTolerantTrainer", "fault_tolerant")
FRAMEWORKS: Final = "(docs/frameworks.md in fthsdp's sources)"
NO_LIGHTNING: Final = f"Lightning's Trainer is not supported, so convert the loop {FRAMEWORKS}"
# By a module that the script has imported; the first one counts.
REMEDIES: Final = {
    "deepspeed.runtime": f"DeepSpeed is not supported {FRAMEWORKS}",
    "torchtitan.trainer": f"launch -m fthsdp.titan in place of -m torchtitan.train {FRAMEWORKS}",
    "transformers.trainer": f"use fault_tolerant(Trainer), from fthsdp.huggingface {FRAMEWORKS}",
    "megatron.core": f"train through MegatronJob, from fthsdp.megatron {FRAMEWORKS}",
    "lightning.pytorch": NO_LIGHTNING,
    "pytorch_lightning": NO_LIGHTNING,
    "torch": "import fthsdp's Trainer, and train through it (docs/train.md in fthsdp's sources)",
}
# The modules of the stock loops that adapters replace. A step from there is refused in any script.
STOCK_LOOPS: Final = ("torchtitan.trainer", "transformers.trainer")
# The modules in which Accelerate and Fabric wrap an optimizer. Many scripts import them and never call them.
WRAPPERS: Final = frozenset(
    ("accelerate.optimizer", "lightning.fabric.wrappers", "lightning_fabric.wrappers")
)
RECIPE: Final = f"follow the recipe for Accelerate and Fabric {FRAMEWORKS}"


def refuse_copies() -> None:
    """If several replicas were launched, install optimizer hooks that stop a script which trains without
    joining the job, since each replica would then train an independent copy of the model."""
    if os.environ.get("FTHSDP_REPLICAS", "1") != "1":
        when_imported("torch.optim.optimizer", _watch_steps)


def _watch_steps() -> None:
    watch_until_joined(sys.modules["torch.optim.optimizer"].register_optimizer_step_pre_hook(FirstStep()))


class FirstStep:
    """An optimizer pre-step hook that raises SystemExit if a script trains without joining the job.

    If the script's source uses one of ``JOINERS``, such as ``Trainer``, the script may still join later. The
    hook then only warns. That exception does not apply to a step taken by the unadapted trainer of torchtitan
    or transformers.
    """

    _may_join = False

    def __call__(self, optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if self._may_join or not _trains(optimizer, args, kwargs):
            return
        found = f"the script steps {type(optimizer).__name__} without having joined the job"
        stock_loops = [module for module in callers() if module in STOCK_LOOPS]
        joiners = set() if stock_loops else joiners_in_script()
        if not joiners:
            remedy = next(REMEDIES[module] for module in (*stock_loops, *REMEDIES) if module in sys.modules)
            if not stock_loops and WRAPPERS.intersection(callers()):
                remedy = RECIPE
            refusal = f"ConfigError: {found}, so each replica would train its own copy: {remedy}"
            refusal += "; or give --replicas 1"
            print(refusal, file=sys.stderr, flush=True)
            raise SystemExit(FOR_GOOD)
        self._may_join = True
        if "Driver" not in joiners and os.environ.get("RANK", "0") == "0":  # a Driver steps in the script
            from ..observe import say  # most ranks never need it before their script's imports

            say(f"{found}; until it joins, replicas share nothing")


def _trains(optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Return whether an optimizer step may train: it has a closure, or a nonzero gradient at this rank."""
    if any(map(callable, (*args[1:], *kwargs.values()))):
        return True
    gradients = (param.grad for group in optimizer.param_groups for param in group["params"])
    parts = (getattr(one, "to_local", lambda one=one: one)() for one in gradients if one is not None)
    return any(part.is_sparse or part.any() for part in parts)


def joiners_in_script() -> set[str]:
    """Return the names in ``JOINERS``, such as ``Trainer``, that suggest that the script will join the job.

    In the main module, a name counts only if it is used. In the script's other modules, an import is enough.
    """
    found = set()
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] not in NOT_THE_SCRIPTS and isinstance(module, ModuleType):
            source = _source(module)
            if any(package in source for package in PACKAGES):
                found |= joiners_in(ast.parse(source), imports_count=module is not sys.modules["__main__"])
    return found


def _source(module: ModuleType) -> str:
    """Return the source of a loaded module, or "" if it has none. No attribute of a lazy module is read."""
    file = inspect.getattr_static(module, "__file__", None)
    if module is sys.modules["__main__"] and sys.argv[0] == "-c":
        return sys.orig_argv[-len(sys.argv)]
    try:
        with open(file if isinstance(file, str) and file.endswith(".py") else os.devnull, "rb") as stream:
            return decode_source(stream.read())
    except OSError, SyntaxError, UnicodeError:  # the file may have changed since it was imported
        return ""


def joiners_in(tree: ast.AST, imports_count: bool) -> set[str]:
    """Return the API names that join a job, such as ``Trainer``, which ``tree`` imports from fthsdp and uses.
    With ``imports_count``, an unused import is enough."""
    nodes = list(ast.walk(tree))
    imported: dict[str, str] = {}  # by its name in the tree, each thing's own name
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and (node.module or "").partition(".")[0] in PACKAGES:
            names = [ast.alias(name) for name in JOINERS] if node.names[0].name == "*" else node.names
            imported |= {alias.asname or alias.name: alias.name for alias in names}
        elif isinstance(node, ast.Import):
            ours = (alias for alias in node.names if alias.name.partition(".")[0] in PACKAGES)
            imported |= {alias.asname or alias.name.partition(".")[0]: alias.name for alias in ours}
    used = set(imported.values() if imports_count else ())
    for node in nodes:
        if isinstance(node, ast.Name) and node.id in imported:
            used.add(imported[node.id])
        elif isinstance(node, ast.Attribute) and ast.unparse(node).partition(".")[0] in imported:
            used.add(node.attr)
    return used.intersection(JOINERS)

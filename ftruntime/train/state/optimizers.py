"""Wraps a script's optimizers as a single one, and reads and sets their groups' hyperparameters."""

import sys
from collections.abc import Iterator, Sequence
from typing import Any, Final, TypeAlias

from torch import Tensor, nn, optim

from ftruntime.protocol.errors import ConfigError
from ftruntime.system.signatures import signature_of
from ftruntime.train._torch_patches import fused_on_shards
from ftruntime.train.model.tensor_memory import local

from ._split_step import SplitStep

Options: TypeAlias = dict[str, Any]
NUMBER: Final = (int, float, type(None))
OBSERVERS: Final = (
    "ftruntime.train.loop.guards",
    "fthsdp.",
    "emulator.",
    "_fthsdp.",
)  # modules whose step hooks change nothing


class Optimizers:
    """Wraps one optimizer, several, or containers of them. Raises ConfigError.

    given:  the objects whose ``step`` is called
    all:    the optimizers among them and in their attributes, the inner ones first
    """

    def __init__(self, given: Any) -> None:
        self.given: list[Any] = listed(given)
        self.all = list(dict.fromkeys(found for one in self.given for found in _within(one, set())))
        for one in self.given or [None]:
            if not (hasattr(one, "step") and any(_within(one, set()))):
                raise ConfigError(
                    f"the optimizer is a {type(one).__name__}: give a torch.optim.Optimizer, a list of them, "
                    "or an object that holds them and has step()"
                )
            check_step(one)
        self._split_steps = [SplitStep(one) for one in self.given]

    @property
    def name(self) -> str:
        return " or ".join(dict.fromkeys(type(one).__name__ for one in self.given))

    @property
    def single(self) -> optim.Optimizer | None:
        """The optimizer if there is only one, and otherwise None."""
        return self.all[0] if self.all == self.given[:1] else None

    @property
    def is_adam_on_cpu(self) -> bool:
        """Whether this is torch's unaltered Adam or AdamW, whose state begins as zeros, in host memory.
        Fresh pages are slow there, whereas an accelerator's allocator reuses memory by itself."""
        if (one := self.single) is None or type(one) not in (optim.Adam, optim.AdamW):
            return False
        shards = (local(param) for group in one.param_groups for param in group["params"])
        return by_parameter(one) and all(type(shard) is Tensor and shard.is_cpu for shard in shards)

    @property
    def param_groups(self) -> list[Options]:
        """Each parameter group once, except those without "lr", which containers use to list parameters."""
        groups = (group for one in self.all for group in one.param_groups if "lr" in group)
        return list({id(group): group for group in groups}.values())

    @property
    def states(self) -> list[dict[Any, Any]]:
        """The ``state`` of each optimizer. A wrapper may share that of an inner one, which is listed once."""
        return list({id(one.state): one.state for one in self.all}.values())

    def step(self) -> None:
        with fused_on_shards():
            for one, split in zip(self.given, self._split_steps, strict=True):
                if by_parameter(one):
                    split.step()
                else:
                    one.step()

    def outside(self, model: nn.Module, has_hook: bool) -> dict[Tensor, str]:
        """Return names for the tensors outside ``model`` that the optimizers update, such as master weights.

        Only a hook before the update, or a wrapper around the optimizer, can give them gradients.
        """
        known = set(model.parameters())
        found: dict[Tensor, str] = {}
        for index, group in enumerate(self.param_groups):
            for at, tensor in enumerate(group["params"]):
                if tensor in known:
                    continue
                if has_hook or self.all != self.given:
                    found.setdefault(tensor, f"tensor {at} of parameter group {index}")
                elif tensor.requires_grad:
                    raise not_in_the_model(
                        f"a tensor of shape {list(tensor.shape)} in parameter group {index}"
                    )
        return found

    def set_rates(self, rates: float | Sequence[float]) -> None:
        """Set the learning rates, from one value for all parameter groups or from one value for each."""
        groups = self.param_groups
        rates = plain_rates(rates)
        if not isinstance(rates, list):
            if len(given := {float(group["lr"] or 0) for group in groups}) > 1:
                raise ConfigError(
                    f"lr= returns one rate, but the parameter groups have {sorted(given)}: return a list "
                    f"of {len(groups)}, one for each group"
                )
            rates = [rates] * len(groups)
        if len(rates) != len(groups):
            raise ConfigError(f"lr= returns {len(rates)} rates: return {len(groups)}, one for each group")
        for group, rate in zip(groups, rates, strict=True):
            set_options(group, {"lr": rate})


def plain_rates(rates: Any) -> float | list[float]:
    """Convert a result of the script's ``lr`` function, even a tensor, to floats. Raises ConfigError."""
    plain = rates.tolist() if hasattr(rates, "tolist") else rates
    try:
        return [float(rate) for rate in plain] if isinstance(plain, Sequence) else float(plain)
    except TypeError, ValueError:
        raise ConfigError(
            f"lr= returns {rates!r}: return a number, or one for each parameter group"
        ) from None


def listed(given: Any) -> list[Any]:
    """Return the objects in ``given``, which is None, one object, or a list, tuple or dict of objects."""
    if isinstance(given, dict):
        return list(given.values())
    return [] if given is None else list(given) if isinstance(given, list | tuple) else [given]


def _within(holder: Any, seen: set[int]) -> Iterator[optim.Optimizer]:
    seen.add(id(holder))
    for value in getattr(holder, "__dict__", {}).values():
        for item in listed(value):
            if isinstance(item, optim.Optimizer) and id(item) not in seen:
                yield from _within(item, seen)
    if isinstance(holder, optim.Optimizer) and hasattr(holder, "param_groups"):
        yield holder


def is_torch_optimizer(optimizer: object) -> bool:
    """Return whether ``optimizer`` is one of torch's own, whose only state is the tensors in ``state``."""
    return type(optimizer).__module__.startswith("torch.optim.")


def by_parameter(optimizer: optim.Optimizer) -> bool:
    """Return whether the optimizer is known to treat each parameter independently, so that stepping buckets
    one by one gives the same bits.

    Step hooks and wrappers of ``step`` rule that out, because they would run once for each bucket (!). Some
    are allowed because they only observe: a scheduler's wrapper, and the hooks of the guards, the crash test
    and mock GPUs.
    """
    if not is_torch_optimizer(optimizer):
        return False
    step = vars(optimizer).get("step")
    if step is not None and getattr(step, "__wrapped__", None) is not type(optimizer).step:
        return False
    module = sys.modules[optim.Optimizer.__module__]
    everywhere = (*module._global_optimizer_pre_hooks.values(), *module._global_optimizer_post_hooks.values())
    own = (*optimizer._optimizer_step_pre_hooks.values(), *optimizer._optimizer_step_post_hooks.values())
    return all(str(getattr(hook, "__module__", "")).startswith(OBSERVERS) for hook in (*everywhere, *own))


def not_in_the_model(what: str) -> ConfigError:
    return ConfigError(
        f"{what} is not in the model, so it gets no summed gradient: make the optimizer after fully_shard, "
        "and put all that it trains into one module"
    )


def options(group: Options) -> Options:
    """Return the hyperparameters of a parameter group that are numbers or tuples of numbers.

    Schedules change more than the rate: OneCycleLR also moves the momentum (!). The rate is None for an
    optimizer that chooses its own.
    """
    rate = None if group["lr"] is None else float(group["lr"])
    return {key: value for key, value in group.items() if _plain(value)} | {"lr": rate}


def _plain(value: object) -> bool:
    if isinstance(value, tuple):
        return all(isinstance(part, NUMBER) for part in value)
    return isinstance(value, NUMBER)


def set_options(group: Options, given: Options) -> None:
    """Set the ``given`` hyperparameters in the parameter ``group``. A tensor, such as a learning rate, is
    updated in place, because a compiled optimizer step keeps a reference to it."""
    for key, value in given.items():
        if isinstance(group.get(key), Tensor):
            group[key].fill_(value)
        else:
            group[key] = value


def check_step(stepping: Any, remedy: str = "use one that needs no closure") -> None:
    """Raise ConfigError for an optimizer or scheduler whose ``step`` needs an argument."""
    try:
        signature_of(type(stepping).step).bind(stepping)
    except TypeError as error:
        raise ConfigError(
            f"{type(stepping).__name__} cannot be used: its step is {error}; {remedy}"
        ) from None

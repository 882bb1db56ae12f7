"""Lets a framework apply the summed gradients to its shards, and refresh the values derived from them."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from torch import optim

from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.plan import Plan
from ftruntime.train.update import Update, UpdateHook

from .trainee import ALL_VIEWS, TorchTrainee


class ShardTrainee(TorchTrainee):
    """A trainee that calls a framework's ``apply`` to update its shards, and ``refresh`` after loading
    state."""

    _coming: Update

    def __init__(
        self, apply: UpdateHook | None, refresh: Callable[[], object] | None, /, *args: Any, **kwargs: Any
    ) -> None:
        for name, callback in (("apply", apply), ("refresh", refresh)):
            if callback is not None and not callable(callback):
                raise ConfigError(f"{name} is {callback!r}: it must be a function")
        super().__init__(*args, **kwargs)
        self._apply = apply
        self._is_plain_step = apply is None
        self._refresh = refresh

    def installed(self) -> None:
        super().installed()
        if self._refresh is not None:
            self._refresh()
            self.content.accept_writes()

    def apply_in_turn(
        self, sums: Sequence[Any], plan: Plan, scalars: Sequence[float], free: Callable[[int], None]
    ) -> None:
        """Apply the update once the state's snapshot is complete, as a framework may write in any order."""
        free(ALL_VIEWS)
        self.apply(sums, plan, scalars)

    def _describe(self, *args: Any) -> Update:
        self._coming = super()._describe(*args)
        return self._coming

    def _step(self, step: Callable[[], object], lr_factor: float) -> None:
        super()._step(step if self._apply is None else partial(self._apply, self._coming), lr_factor)


class NoOptimizer(optim.Optimizer):
    """Stands in for the optimizer of a job whose ``apply`` does all the work.

    Raises ConfigError if ``apply`` is None, or if ``lr`` or an elastic ``batch`` would have to set a rate.
    """

    def __init__(self, apply: UpdateHook | None, lr: object, batch: str, config: Mapping[str, Any]) -> None:
        if apply is None:
            raise ConfigError("the job has neither an optimizer nor apply=: give it one of them")
        scales = batch == "elastic" and config.get("lr_scaling") != "none"
        if lr is not None or scales:
            raise ConfigError(
                "lr= and batch='elastic' set the rate of an optimizer, and the job has none: keep the batch "
                "constant, and choose the rate in apply="
            )
        super().__init__([{"params": []}], {})

    def step(self, closure: Any = None) -> Any:
        """Do nothing."""

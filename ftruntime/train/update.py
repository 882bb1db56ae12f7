"""Defines ``Update``, which describes an optimizer update to the script, and the script's update hooks."""

from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple


class _UpdateFields(NamedTuple):
    step: int
    loss: float
    grad_norm: float
    lr: float
    weight: float
    samples: int
    damaged: int
    replicas: int
    skipped: bool
    is_main: bool


class Update(_UpdateFields):
    """Describes one update over all replicas. Every rank gets the same values, except for ``is_main``.

    step:       The number of updates that the state contains afterwards.
    loss:       The weighted mean of the losses, or the sum of the named losses' means. It is NaN for a
                ``source``.
    grad_norm:  The norm of the gradient before clipping.
    lr:         The learning rate of the first parameter group, as it is applied.
    weight:     The sum of the losses' weights, for example tokens.
    samples:    The number of samples that were trained.
    damaged:    The number of samples that could not be read and were left out.
    replicas:   The number of replicas that contributed gradients.
    skipped:    Whether the optimizer is skipped, because the gradient is not finite or the weight is 0.
    is_main:    True at one rank of the whole job, for logging. Another rank takes over when its replica
                leaves.
    metrics:    The weighted mean of each metric and named loss that got a value in this step.
    sums:       The sum of value x weight for each of them.
    """

    # These are no fields of the tuple, so that scripts which unpack it keep working.
    metrics: Mapping[str, float] = MappingProxyType({})
    sums: Mapping[str, float] = MappingProxyType({})


def stored_update(update: Update) -> list[Any]:
    """Return ``update`` as a serialisable list, without ``is_main``, which differs by rank."""
    return [list(update[:-1]), dict(update.metrics), dict(update.sums)]


def loaded_update(stored: list[Any]) -> Update:
    """Rebuild an update from ``stored_update``. ``is_main`` is false, since another process applied it."""
    fields, metrics, sums = stored
    update = Update(*[*fields, False])
    update.metrics = metrics
    update.sums = sums
    return update


UpdateHook = Callable[[Update], object]
Schedule = Callable[[int], float | Sequence[float]]


class UpdateHooks(NamedTuple):
    """Holds the script's functions that run in every update at every rank, also while a replica catches
    up."""

    lr: Schedule | None = None
    before: UpdateHook | None = None
    after: UpdateHook | None = None

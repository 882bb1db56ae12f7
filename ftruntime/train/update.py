"""Defines what a script learns about an update, and the hooks by which it takes part in one."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple


class Update(NamedTuple):
    """One update, over all replicas. Every rank gets the same values, except for ``is_main``.

    step:       updates that the state contains afterwards
    loss:       weighted mean of the losses; NaN for a ``source``, which reports none
    grad_norm:  before clipping
    lr:         of the first parameter group, as applied
    weight:     sum of the losses' weights, for example tokens
    damaged:    samples that could not be read and were left out
    replicas:   that contributed gradients
    skipped:    the optimizer does not run: the gradient is not finite, or the weight is 0
    is_main:    true at one rank of the whole job, for logging. It moves when a replica leaves
    """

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


UpdateHook = Callable[[Update], object]
Schedule = Callable[[int], float | Sequence[float]]


class UpdateHooks(NamedTuple):
    """Holds the script's functions that run in every update at every rank, also while a replica catches
    up."""

    lr: Schedule | None = None
    before: UpdateHook | None = None
    after: UpdateHook | None = None

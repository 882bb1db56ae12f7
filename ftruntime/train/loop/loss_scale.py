"""Chooses the root gradient of a backward pass, so that the body sees the gradients of a plain loop.

A bucket holds the sum of weight x gradient. Multiplying the loss by its weight would be the simple way to get
that, but it changes everything that is not linear in the root gradient: losses that an autograd function
attaches, hooks that clamp, and clipping. So the weight is split into two factors:

    root   multiplies the loss. It is 1 / accumulation, times this rank's weight relative to the mean weight
           of the replica's ranks. That part cannot come later, because gradients cross ranks during the pass
    unit   multiplies the finished gradients. It is accumulation x the mean weight, and equal at all ranks
"""

from __future__ import annotations

from typing import Final, TypeAlias

import torch
import torch.distributed as dist
from torch import Tensor

from ftruntime.train.model.layout import ReplicaLayout

Number: TypeAlias = Tensor | float  # a tensor only on an accelerator, where reading it would wait
# Stands for a weight of 0, so that what a pass attaches by itself then counts for nothing.
LEAST_WEIGHT: Final = 2.0**-30


def mean_weight(weight: Number, layout: ReplicaLayout, device: torch.device) -> Number:
    """Return the mean of ``weight`` over the replica's ranks, which must all call this. It is never 0."""
    if layout.data_ranks > 1:
        total = torch.zeros((), dtype=torch.float32, device=device).add_(weight)
        dist.all_reduce(total)
        weight = (float(total) if total.is_cpu else total) / layout.ranks
    return not_zero(weight)


def not_zero(weight: Number) -> Number:
    """Return ``weight``, or a tiny number in place of 0."""
    return weight.clamp(min=LEAST_WEIGHT) if isinstance(weight, Tensor) else max(weight, LEAST_WEIGHT)


def is_one(factor: Number) -> bool:
    """Return whether ``factor`` is known to be 1 without waiting for a device."""
    return not isinstance(factor, Tensor) and factor == 1


def add_scaled(total: Tensor, addend: Tensor, factor: Number) -> None:
    """Add ``addend`` x ``factor`` to ``total`` in one pass."""
    if isinstance(factor, Tensor):
        total.addcmul_(addend, factor)
    else:
        total.add_(addend, alpha=factor)


def copy_scaled(target: Tensor, source: Tensor, factor: Number) -> None:
    """Set ``target`` to ``source`` x ``factor``, rounding only to the type of ``target``."""
    if is_one(factor):
        target.copy_(source)
    elif source.dtype == target.dtype:
        torch.mul(source, factor, out=target)
    else:
        target.copy_(source).mul_(factor)

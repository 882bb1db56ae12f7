"""Scales each loss so that the script sees the same gradients as in an ordinary training loop.

A bucket holds the sum of weight x gradient, where the weight counts a loss's samples or tokens. Multiplying
the loss by its weight would break whatever depends on the gradients' scale: auxiliary losses that autograd
functions attach, hooks that clamp, and clipping. So the weight is applied in two factors.

The *root* multiplies the loss. It is this rank's weight / (accumulation x the ranks' mean weight), and cannot
be applied later, because gradients are reduced across ranks during the backward pass. The *unit* multiplies
the finished gradients. It is accumulation x the mean weight, and equal at all ranks.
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


def ratio(one: Number, other: Number) -> Number:
    """Return ``one / other``. For a tensor and itself it is the number 1, which ``is_one`` recognises."""
    return 1.0 if one is other else one / other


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

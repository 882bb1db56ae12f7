"""The values of results whose computation was skipped: finite, valid as indices, and equal in all ranks."""

import math
from functools import cache, lru_cache

import torch
from torch import Tensor

from .machine import Access

PERIOD = 262_147  # a prime, so that the rows of a matrix differ


@cache
def _pattern(dtype: torch.dtype, periods: int) -> Tensor:
    """Return the fixed random values near 1 that fill the outputs of skipped operations. The first is exactly
    1. They vary so that MoE routers spread their tokens."""
    values = 0.5 + torch.rand(PERIOD, dtype=torch.float32, generator=torch.Generator().manual_seed(0))
    values[0] = 1.0
    return values.to(dtype).repeat(periods)


@lru_cache(maxsize=1024)
def _shaped_pattern(shape: torch.Size, dtype: torch.dtype) -> Tensor:
    periods = 1 << (shape.numel() // PERIOD).bit_length()  # a power of two, so that few patterns are kept
    return _pattern(dtype, periods)[: shape.numel()].view(shape)


def fill(target: Tensor, constant: float = 0) -> None:
    """Fill a CPU tensor with placeholders: ``constant`` for integers and booleans, else numbers near 1."""
    if is_inexact(target):
        target.copy_(_shaped_pattern(target.shape, target.dtype))
    else:
        target.fill_(constant)


def fill_indices(target: Tensor, dim: int, choices: int) -> None:
    """Fill ``target`` with indices below ``choices``, all equally often and distinct along ``dim``."""
    rows = target.movedim(dim, -1) if target.ndim else target
    rows.copy_(torch.arange(target.numel()).remainder_(choices).view(rows.shape))


@lru_cache(maxsize=8)
def routing(tokens: int, chosen: int, experts: int, skew: float) -> Tensor:
    """Make up an MoE routing: return ``chosen`` distinct experts for each token.

    The first eighth of the experts gets ``skew`` times its even share. The load falls with the expert's
    number by a power law, so rank 0 has the busiest experts in any layout.
    """
    power = 1 - math.log(skew, 8)
    edges = torch.linspace(0, 1, experts + 1, dtype=torch.float64) ** power * tokens * chosen
    counts = []
    given = 0
    for edge in edges[1:].round().int().tolist():
        counts.append(min(tokens, edge - given))  # No token chooses an expert twice: the rest moves on.
        given += counts[-1]
    # Column by column, so that the at most ``tokens`` choices of one expert lie in different rows.
    return torch.arange(experts).repeat_interleave(torch.tensor(counts)).view(chosen, tokens).T.contiguous()


def uniform(access: Access) -> Tensor:
    """Return a constant CPU tensor, expanded from a scalar, for a mock tensor whose data is not stored."""
    tensor, block = access.tensor, access.block
    value = int(is_inexact(tensor)) if block is None or block.constant is None else block.constant
    return torch.full((), value, dtype=tensor.dtype).expand(tensor.shape)


def is_inexact(tensor: Tensor) -> bool:
    return tensor.dtype.is_floating_point or tensor.dtype.is_complex

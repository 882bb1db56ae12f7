"""Exchanges small Python objects between the ranks of a replica, also if it has no process group."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import torch.distributed as dist

T = TypeVar("T")


def gathered(own: T) -> list[T]:
    """Return the value ``own`` of every rank of the replica, ordered by position. All ranks must call it."""
    every = [own] * (dist.get_world_size() if dist.is_initialized() else 1)
    if len(every) > 1:
        dist.all_gather_object(every, own)
    return every


def at_first_rank(position: int, act: Callable[[], T]) -> T:
    """Run ``act`` at rank 0 only, and return its result, or raise its OSError or ValueError, at every
    rank."""
    outcome: list[T] | Exception = []
    try:
        outcome = [act()] if position == 0 else []
    except (OSError, ValueError) as error:
        outcome = error
    outcome = gathered(outcome)[0]
    if isinstance(outcome, Exception):
        raise outcome
    return outcome[0]

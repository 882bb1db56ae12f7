"""Exchanges small Python objects between the ranks of a replica, also if it has no process group."""

from __future__ import annotations

from typing import TypeVar

import torch.distributed as dist

T = TypeVar("T")


def gathered(own: T) -> list[T]:
    """Return the value ``own`` of every rank of the replica, ordered by position. All ranks must call it."""
    every = [own] * (dist.get_world_size() if dist.is_initialized() else 1)
    if len(every) > 1:
        dist.all_gather_object(every, own)
    return every

"""Small exchanges between the ranks of a replica, which may be one rank without a process group."""

from __future__ import annotations

from typing import TypeVar

import torch.distributed as dist

T = TypeVar("T")


def gathered(own: T) -> list[T]:
    """``own`` of every rank, by position."""
    every = [own] * (dist.get_world_size() if dist.is_initialized() else 1)
    if len(every) > 1:
        dist.all_gather_object(every, own)
    return every

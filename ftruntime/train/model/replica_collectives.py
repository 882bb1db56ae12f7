"""Exchanges small Python objects between the ranks of a replica, also if it has no process group."""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable
from typing import TypeVar

import torch
import torch.distributed as dist

T = TypeVar("T")


def gathered(own: T) -> list[T]:
    """Return the value ``own`` of every rank of the replica, ordered by position. All ranks must call it."""
    every = [own] * (dist.get_world_size() if dist.is_initialized() else 1)
    if len(every) > 1:
        dist.all_gather_object(every, own)
    return every


def replica_digest(own: bytes) -> str:
    """Return a digest of ``own`` at all ranks, and of their order. All ranks must call it."""
    position = dist.get_rank() if dist.is_initialized() else 0
    digest = hashlib.blake2b(b"%d:%b" % (position, own), digest_size=16).digest()
    parts = torch.tensor(struct.unpack("<4I", digest), dtype=torch.int64, device="cpu")
    if dist.is_initialized() and dist.get_world_size() > 1:
        dist.all_reduce(parts)
    return "".join(f"{part & 0xFFFFFFFF:08x}" for part in parts.tolist())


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

"""Exchanges small Python objects between the ranks of a replica, also if it has no process group.

A replica may have thousands of ranks, so only ``gathered`` gives a rank one value for each of them.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable
from typing import Any, Final, Generic, NamedTuple, TypeVar

import torch
import torch.distributed as dist

T = TypeVar("T")
FEW_RANKS: Final = 16  # for so few, one gather is the cheapest way
MOST_DISTINCT: Final = 64  # each distinct value takes three collectives; more than these are gathered


class Held(NamedTuple, Generic[T]):
    """A gathered ``value``, the number of ``ranks`` that hold it, and the lowest such rank (``first``)."""

    value: T
    first: int
    ranks: int


def gathered(own: T, group: dist.ProcessGroup | None = None) -> list[T]:
    """Return the value ``own`` of every rank of the replica, ordered by position. All ranks must call it."""
    every = [own] * (dist.get_world_size() if dist.is_initialized() else 1)
    if len(every) > 1:
        dist.all_gather_object(every, own, group)
    return every


def distinct(own: T, group: dist.ProcessGroup | None = None) -> list[Held[T]]:
    """Return the different values that ranks have as ``own``, ordered by the first rank that has each.

    It suits values that most ranks share, such as one for each pipeline stage. All ranks must call it, and
    ``group`` must have them all.
    """
    ranks = dist.get_world_size() if dist.is_initialized() else 1
    if ranks > FEW_RANKS:
        position = dist.get_rank()
        found: list[Held[T]] = []
        first = 0
        is_found = False
        while len(found) < MOST_DISTINCT:
            value = _broadcast(own, first, group)
            holds = not is_found and (first == position or value == own)
            is_found |= holds
            following = _reduced(ranks if is_found else position, dist.ReduceOp.MIN, group)
            if following == ranks:
                return [*found, Held(value, first, ranks - sum(held.ranks for held in found))]
            found.append(Held(value, first, _reduced(int(holds), dist.ReduceOp.SUM, group)))
            first = following
    return _grouped(gathered(own, group))


def _grouped(every: list[T]) -> list[Held[T]]:
    places: dict[str, list[int]] = {}
    for rank, value in enumerate(every):
        places.setdefault(repr(value), []).append(rank)
    return [Held(every[ranks[0]], ranks[0], len(ranks)) for ranks in places.values()]


def first_given(own: str, group: dist.ProcessGroup | None = None) -> Held[str] | None:
    """Return the first non-empty ``own`` of any rank, with that rank, or None. All ranks must call it."""
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return Held(own, 0, 1) if own else None
    ranks = dist.get_world_size()
    first = _reduced(dist.get_rank() if own else ranks, dist.ReduceOp.MIN, group)
    return None if first == ranks else Held(_broadcast(own, first, group), first, 1)


def largest(own: int, group: dist.ProcessGroup | None = None) -> int:
    """Return the largest ``own`` of any rank. All ranks must call it."""
    alone = not dist.is_initialized() or dist.get_world_size() == 1
    return own if alone else _reduced(own, dist.ReduceOp.MAX, group)


def of_first_rank(own: T) -> T:
    """Return the value that rank 0 passes as ``own``. All ranks must call it."""
    return _broadcast(own, 0, None) if dist.is_initialized() and dist.get_world_size() > 1 else own


def _reduced(own: int, operation: Any, group: dist.ProcessGroup | None) -> int:
    tensor = torch.tensor([own], dtype=torch.int64, device=_device(group))
    dist.all_reduce(tensor, operation, group)
    return int(tensor.item())


def _broadcast(own: T, source: int, group: dist.ProcessGroup | None) -> T:
    values = [own]
    dist.broadcast_object_list(values, source, group)
    return values[0]


def _device(group: dist.ProcessGroup | None) -> str:
    """Return the device for collectives of objects: the CPU, unless the process group has only NCCL."""
    return str(dist.distributed_c10d._get_object_coll_device(group))


def replica_digest(own: bytes) -> str:
    """Return one hash of the bytes ``own`` of all ranks, sensitive to their order. All ranks must call it."""
    position = dist.get_rank() if dist.is_initialized() else 0
    digest = hashlib.blake2b(b"%d:%b" % (position, own), digest_size=16).digest()
    parts = list(struct.unpack("<4I", digest))
    if dist.is_initialized() and dist.get_world_size() > 1:
        sums = torch.tensor(parts, dtype=torch.int64, device=_device(None))
        dist.all_reduce(sums)
        parts = sums.tolist()
    return "".join(f"{part & 0xFFFFFFFF:08x}" for part in parts)


def held_in_groups(own: bytes, size: int) -> bool:
    """Return whether, for each value passed as ``own``, the number of ranks that pass it is a multiple of
    ``size``. All ranks must call it.

    The values are hashed instead of gathered. One all-reduce counts how many ranks have each bit of the hash
    set, and every count must be a multiple of ``size``.
    """
    digest = int.from_bytes(hashlib.blake2b(own, digest_size=16).digest())
    counts = torch.tensor([digest >> bit & 1 for bit in range(128)], dtype=torch.int64, device=_device(None))
    dist.all_reduce(counts)
    return not any(count % size for count in counts.tolist())


def at_first_rank(position: int, act: Callable[[], T]) -> T:
    """Run ``act`` at rank 0 only, and return its result, or raise its OSError or ValueError, at every
    rank."""
    outcome: list[T] | Exception = []
    try:
        outcome = [act()] if position == 0 else []
    except (OSError, ValueError) as error:
        outcome = error
    outcome = of_first_rank(outcome)
    if isinstance(outcome, Exception):
        raise outcome
    return outcome[0]

"""Exchanges small Python objects between the ranks of a replica, also if it has no process group.

A replica may have thousands of ranks, so only ``gathered`` gives a rank one value for each of them.

gloo's all-reduce and all-gather go round a ring, which takes a hop or two for each rank. So a large replica
merges its values along a binomial tree (``_merged``), in 26 hops for 8,192 ranks. NCCL has trees of its own.
"""

import hashlib
import operator
import pickle
import struct
from collections.abc import Callable, Set
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist

from ftruntime.observe.activity import CHECKPOINT_GROUP

FEW_RANKS: Final = 16  # for so few, one gather is the cheapest way
MOST_DISTINCT: Final = 64  # each distinct value takes three collectives; more than these are gathered
TAG: Final = 0x667473  # keeps the tree's messages apart from the script's


class Held[T](NamedTuple):
    """A gathered ``value``, the number of ``ranks`` that hold it, and the lowest such rank (``first``)."""

    value: T
    first: int
    ranks: int


def gathered[T](own: T, group: dist.ProcessGroup | None = None) -> list[T]:
    """Return the value ``own`` of every rank of the replica, ordered by position. All ranks must call it."""
    if _uses_tree(group):
        return _merged([own], operator.add, group)
    every = [own] * (dist.get_world_size() if dist.is_initialized() else 1)
    if len(every) > 1:
        dist.all_gather_object(every, own, group)
    return every


def distinct[T](own: T, group: dist.ProcessGroup | None = None) -> list[Held[T]]:
    """Return the different values that ranks have as ``own``, ordered by the first rank that has each.

    It suits values that most ranks share, such as one for each pipeline stage. All ranks must call it, and
    ``group`` must have them all.
    """
    if _uses_tree(group):
        return list(_merged(_counted(own), _counted_together, group).values())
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


def distinct_each(*own: Any) -> list[list[Held[Any]]]:
    """Return ``distinct`` of each value in ``own``. A large replica needs only one pass for all of them."""
    if not _uses_tree(None):
        return [distinct(value) for value in own]
    merged = _merged(list(map(_counted, own)), lambda *pair: list(map(_counted_together, *pair)), None)
    return [list(counts.values()) for counts in merged]


def _counted[T](own: T) -> dict[bytes, Held[T]]:
    return {hashlib.blake2b(repr(own).encode(), digest_size=16).digest(): Held(own, dist.get_rank(), 1)}


def _counted_together[T](lower: dict[bytes, Held[T]], higher: dict[bytes, Held[T]]) -> dict[bytes, Held[T]]:
    for digest, held in higher.items():
        known = lower.get(digest)
        lower[digest] = held if known is None else known._replace(ranks=known.ranks + held.ranks)
    return lower


def _grouped[T](every: list[T]) -> list[Held[T]]:
    places: dict[str, list[int]] = {}
    for rank, value in enumerate(every):
        places.setdefault(repr(value), []).append(rank)
    return [Held(every[ranks[0]], ranks[0], len(ranks)) for ranks in places.values()]


def first_given(own: str, group: dist.ProcessGroup | None = None) -> Held[str] | None:
    """Return the first non-empty ``own`` of any rank, with that rank, or None. All ranks must call it."""
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return Held(own, 0, 1) if own else None
    if _uses_tree(group):
        return _merged(Held(own, dist.get_rank(), 1) if own else None, lambda one, other: one or other, group)
    ranks = dist.get_world_size()
    first = _reduced(dist.get_rank() if own else ranks, dist.ReduceOp.MIN, group)
    return None if first == ranks else Held(_broadcast(own, first, group), first, 1)


def largest(own: int, group: dist.ProcessGroup | None = None) -> int:
    """Return the largest ``own`` of any rank. All ranks must call it."""
    if _uses_tree(group):
        return _merged(int(own), max, group)
    alone = not dist.is_initialized() or dist.get_world_size() == 1
    return own if alone else _reduced(own, dist.ReduceOp.MAX, group)


def largest_each(*own: int) -> list[int]:
    """Return ``largest`` of each value in ``own``, with one collective for all of them."""
    return _reduced_each(list(own), max, dist.ReduceOp.MAX)


def script_groups(beyond: Set[int] = frozenset()) -> list[Any]:
    """Return this rank's process groups that have another rank, outside ``beyond``. That of the checkpoints
    is left out, since another thread uses it at any time."""
    return [
        group
        for group, ranks in list(dist.distributed_c10d._world.pg_group_ranks.items())
        if isinstance(group, dist.ProcessGroup)
        and len(ranks) > 1
        and not beyond >= ranks.keys()
        and group.group_desc != CHECKPOINT_GROUP
    ]


def collectives_so_far(groups: list[Any]) -> int | None:
    """Return how many collectives this rank has begun in ``groups``, or None if a back end does not count.
    NCCL's count leaves out point-to-point messages."""
    try:
        return int(sum(group._get_sequence_number_for_group() for group in groups))
    except RuntimeError:
        return None


def is_quick_on_host() -> bool:
    """Return whether the replica can all-reduce a tensor of the host, and its ring is short."""
    return dist.get_world_size() <= FEW_RANKS and _device(None) == "cpu"


def of_first_rank[T](own: T, group: dist.ProcessGroup | None = None) -> T:
    """Return the value that rank 0 passes as ``own``. All ranks must call it."""
    return _broadcast(own, 0, group) if dist.is_initialized() and dist.get_world_size() > 1 else own


def _uses_tree(group: dist.ProcessGroup | None) -> bool:
    """Whether the replica is large, and gloo itself carries its objects. On mock GPUs it does not."""
    if not dist.is_initialized() or dist.get_world_size() <= FEW_RANKS:
        return False
    world: Any = group or dist.group.WORLD
    return _device(group) == "cpu" and world._get_backend(torch.device("cpu")).name() == "gloo"


def _merged[T](own: T, merge: Callable[[T, T], T], group: dist.ProcessGroup | None) -> T:
    """Merge the values of all ranks in their order, and return the result at each. Rank 12 receives from 13
    and 14, and sends to 8. gloo's broadcast is a binomial tree already."""
    position, ranks = dist.get_rank(), dist.get_world_size()
    size = torch.zeros(1, dtype=torch.int64, device="cpu")
    distance = 1
    while not position & distance and position + distance < ranks:
        dist.recv(size, position + distance, group, TAG)
        content = bytearray(int(size))
        dist.recv(torch.frombuffer(content, dtype=torch.uint8), position + distance, group, TAG)
        own = merge(own, pickle.loads(content))
        distance *= 2
    if position:
        content = bytearray(pickle.dumps(own))
        for tensor in (size.fill_(len(content)), torch.frombuffer(content, dtype=torch.uint8)):
            dist.send(tensor, position & (position - 1), group, TAG)
    return _broadcast(own, 0, group)


def _reduced_each(own: list[int], merge: Callable[[int, int], int], operation: Any) -> list[int]:
    """Reduce each of ``own`` over the ranks. ``merge`` does on the tree what ``operation`` does in torch."""
    if _uses_tree(None):
        return _merged(own, lambda one, other: list(map(merge, one, other)), None)
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return own
    values = torch.tensor(own, dtype=torch.int64, device=_device(None))
    dist.all_reduce(values, operation)
    return values.tolist()


def _reduced(own: int, operation: Any, group: dist.ProcessGroup | None) -> int:
    tensor = torch.tensor([own], dtype=torch.int64, device=_device(group))
    dist.all_reduce(tensor, operation, group)
    return int(tensor.item())


def _broadcast[T](own: T, source: int, group: dist.ProcessGroup | None) -> T:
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
    parts = _reduced_each(list(struct.unpack("<4I", digest)), operator.add, dist.ReduceOp.SUM)
    return "".join(f"{part & 0xFFFFFFFF:08x}" for part in parts)


def held_in_groups(own: bytes, size: int) -> bool:
    """Return whether, for each value passed as ``own``, the number of ranks that pass it is a multiple of
    ``size``. All ranks must call it.

    The values are hashed instead of gathered. One all-reduce counts how many ranks have each bit of the hash
    set, and every count must be a multiple of ``size``.
    """
    digest = int.from_bytes(hashlib.blake2b(own, digest_size=16).digest())
    counts = _reduced_each([digest >> bit & 1 for bit in range(128)], operator.add, dist.ReduceOp.SUM)
    return not any(count % size for count in counts)


def at_first_rank[T](position: int, act: Callable[[], T]) -> T:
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

"""How the gradient buckets of a round are cut into chunks, and which number each chunk has.

A bucket is cut into N partitions, one per member of the ring, and each partition into chunks of at
most S bytes. The ring all-reduce runs *piece* by piece, a piece being at most ``max(1, C // 2)``
chunks of every partition. All chunks of a round form one sequence 0 .. total-1, the same on every
link, so the whole control plane of FTAR is a handful of integers (design 3.4).

In a piece with p chunks per partition, ring step t in 0 .. 2(N-1)-1 and chunk c in 0 .. p-1::

    number = piece.first + t * p + c
    member i sends at step t partition (i - t) mod N, and receives partition (i - t - 1) mod N

    received at step t          becomes
    t <  N-1                    local share added, forwarded as number + p (reduce-scatter)
    t == N-2                    ... and the sum is finished, so it is output as well
    N-1 <= t < 2N-3             output, forwarded as number + p (all-gather)
    t == 2N-3                   output

Geometries are immutable and shared between all ranks of a process: get them from ``geometry``.
"""

import functools
import math
from bisect import bisect_right
from typing import Final, NamedTuple

from .errors import ConfigError

# Partitions begin at multiples of this (if S allows), so that no element is cut in two.
ALIGNMENT: Final = 16
PIPELINED_BYTES: Final = 128 << 10  # a smaller chunk takes less time than handing it to a kernel


class Piece(NamedTuple):
    """Describes a slice of ``bucket`` that the ring reduces as a unit: ``per_step`` chunks of each member's
    partition, starting at ``chunk``.

    first:     the sequence number of its first chunk, which is the same on every link
    finished:  how many chunks of earlier pieces are fully summed at a member before this piece's first
    """

    bucket: int
    chunk: int
    per_step: int
    first: int
    finished: int


class Place(NamedTuple):
    """Locates a numbered chunk: it is number ``chunk`` in the partition of ``bucket`` that is sent in ring
    step ``step``."""

    bucket: int
    piece: int
    step: int
    chunk: int


class Geometry:
    """Cuts the buckets of one round into chunks, and numbers them.

    buckets:          bytes of each bucket
    members:          N, members of the ring
    chunk_bytes:      S, the most bytes that a chunk has
    slots:            C, send slots and receive slots of a link
    pipelined:        whether a partition is cut into full pieces of equal chunks. A ring step begins with the
                      chunks of the step before, so with only one or two, a GPU and its NIC would take turns
    pieces:           in order of their numbers
    total:            chunks on each link in a round; 0 when N == 1
    finished_total:   chunks that finish at a member in a round: every chunk of every partition
    finished_end:     per bucket, how many of them have finished when the bucket is complete
    needs_completions: whether the driver must report ``Sent``. This is so if a link has only one slot, which
                      must be reused before the neighbour can acknowledge its chunk (``ring``)
    """

    def __init__(
        self, buckets: tuple[int, ...], members: int, chunk_bytes: int, slots: int, pipelined: bool = False
    ) -> None:
        _check(buckets, members, chunk_bytes, slots)
        self.buckets: Final = buckets
        self.members: Final = members
        self.chunk_bytes: Final = chunk_bytes
        self.slots: Final = slots
        self.pipelined: Final = pipelined
        self.steps: Final = 2 * (members - 1)
        self.needs_completions: Final = slots < 2
        pieces: list[Piece] = []
        ends: list[int] = []
        first = finished = 0
        for bucket in range(len(buckets)):
            for chunk, per_step in _cut(self.chunks_per_partition(bucket), max(1, slots // 2)):
                pieces.append(Piece(bucket, chunk, per_step, first, finished))
                first += self.steps * per_step
                finished += members * per_step
            ends.append(finished)
        self.pieces: Final = tuple(pieces)
        self.total: Final = first
        self.finished_total: Final = finished
        self.finished_end: Final = tuple(ends)
        self._firsts: Final = tuple(piece.first for piece in pieces)
        self._finished: Final = tuple(piece.finished for piece in pieces)

    def partition_bytes(self, bucket: int) -> int:
        """Return the bytes of a full partition of ``bucket``. The last partitions may be shorter or empty."""
        align = math.gcd(ALIGNMENT, self.chunk_bytes)
        share = -(-self.buckets[bucket] // self.members)
        return -(-share // align) * align

    def chunks_per_partition(self, bucket: int) -> int:
        """Return the number of chunks in every partition of ``bucket``. An empty bucket has one."""
        size = self.partition_bytes(bucket)
        fewest = max(1, -(-size // self.chunk_bytes))
        if not self.pipelined:
            return fewest
        return max(fewest, min(_rounded_up(fewest, max(1, self.slots // 2)), size // PIPELINED_BYTES))

    def byte_range(self, bucket: int, partition: int, chunk: int) -> tuple[int, int]:
        """Return the bytes [start, end) of a partition's ``chunk`` within ``bucket``. It may be empty."""
        size = self.partition_bytes(bucket)
        last = min((partition + 1) * size, self.buckets[bucket])
        each = self.chunk_bytes
        if self.pipelined:
            each = min(each, _rounded_up(-(-size // self.chunks_per_partition(bucket)), ALIGNMENT))
        start = min(partition * size + chunk * each, last)
        return start, min(start + each, last)

    def sent_partition(self, index: int, step: int) -> int:
        return (index - step) % self.members

    def received_partition(self, index: int, step: int) -> int:
        return (index - step - 1) % self.members

    def locate(self, number: int) -> Place:
        """Return the bucket, piece and step of chunk ``number``. Raises IndexError outside 0 .. total-1."""
        if not 0 <= number < self.total:
            raise IndexError(f"chunk {number} of a round that has {self.total}")
        at = bisect_right(self._firsts, number) - 1
        piece = self.pieces[at]
        step, chunk = divmod(number - piece.first, piece.per_step)
        return Place(piece.bucket, at, step, piece.chunk + chunk)

    def locate_finished(self, index: int) -> Place:
        """Return the place of the ``index``-th chunk whose sum is finished. At member i it lies in the
        partition ``received_partition(i, step)``.

        A ring of one finishes its own chunks, at step -1. Raises IndexError outside 0 .. finished_total-1.
        """
        if not 0 <= index < self.finished_total:
            raise IndexError(f"finished chunk {index} of a round that has {self.finished_total}")
        at = bisect_right(self._finished, index) - 1
        piece = self.pieces[at]
        step, chunk = divmod(index - piece.finished, piece.per_step)
        return Place(piece.bucket, at, self.members - 2 + step, piece.chunk + chunk)


def _rounded_up(number: int, unit: int) -> int:
    return -(-number // unit) * unit


def _cut(chunks: int, most: int) -> list[tuple[int, int]]:
    """Cut ``chunks`` chunks into pieces of at most ``most``, and return each one's first chunk and count."""
    return [(chunk, min(most, chunks - chunk)) for chunk in range(0, chunks, most)]


def _check(buckets: tuple[int, ...], members: int, chunk_bytes: int, slots: int) -> None:
    for name, value in (("members", members), ("chunk_bytes", chunk_bytes), ("slots", slots)):
        if value < 1:
            raise ConfigError(f"{name} is {value}: a ring needs at least 1")
    for bucket, size in enumerate(buckets):
        if size < 0:
            raise ConfigError(f"bucket {bucket} has {size} bytes: a size cannot be negative")


@functools.lru_cache(maxsize=256)
def geometry(
    buckets: tuple[int, ...], members: int, chunk_bytes: int, slots: int, pipelined: bool = False
) -> Geometry:
    """Return the one shared ``Geometry`` of these sizes. Raises ConfigError for impossible sizes."""
    return Geometry(buckets, members, chunk_bytes, slots, pipelined)

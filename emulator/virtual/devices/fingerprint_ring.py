"""Emulates the data of the ring all-reduce (FTAR) with one integer for each chunk, instead of a tensor.

Chunk k of a bucket (k counts partitions and chunks) of a rank with bucket gradient g is ``g * w[k]``,
and summing chunks sums gradients: the finished chunk is ``G * w[k]`` with G the sum of all members' g,
modulo 2**64. The bucket's digest comes back from all finished chunks together:
``G = sum(out[k] * v[k]) / sum(w[k] * v[k])``, whose divisor is made odd and so has an inverse.
The weights w and v are fixed and differ for each k: a chunk that is missing, doubled, delivered to
the wrong place or out of another round gives another G, as it would spoil the tensor.

Weights have 30 bits, which is one digit of a Python integer, so multiplying by one costs a third as much as a
full 64-bit product. All ranks with the same index in their rings share the lookup tables.
"""

from collections.abc import Sequence
from functools import lru_cache
from operator import mul
from typing import Any, NamedTuple

from ftruntime.protocol.geometry import Geometry

from ..engine.hashing import MASK, ODD, mix

_WEIGHT = (1 << 30) - 1


class Layout(NamedTuple):
    """Lookup tables that say what one ring member does with each chunk. A chunk's value is its bucket's
    integer gradient times a weight w, a second weight v serves to decode the sum, and a chunk is *finished*
    when it holds the sum of all members.

    own:       by chunk number: (bucket, w) if the chunk begins at this member, else (-1, 0)
    sent:      by chunk number: (bucket, w, how many members it sums: this one and those before it)
    received:  by chunk number: (bucket, w, whether it is now finished); w is 0 if it arrived finished
    finished:  (bucket, w) of each finished chunk, in the order of finishing
    finishers: by bucket: the v of its finished chunks, in the order of finishing
    inverse:   by bucket: the factor that turns the weighted sum of finished chunks into the bucket's sum
    """

    own: list[tuple[int, int]]
    sent: list[tuple[int, int, int]]
    received: list[tuple[int, int, bool]]
    finished: list[tuple[int, int]]
    finishers: list[list[int]]
    inverse: list[int]


@lru_cache(maxsize=1 << 16)
def weights(bucket: int, partition: int, chunk: int) -> tuple[int, int]:
    """Return two odd 30-bit multipliers derived from a chunk's indices. The first encodes an integer gradient
    as this chunk, and the second is used to decode the bucket's sum."""
    seed = mix(mix(bucket * ODD + partition) + chunk * ODD + 1)
    return seed & _WEIGHT | 1, seed >> 34 & _WEIGHT | 1


@lru_cache(maxsize=64)
def layout(geometry: Geometry, index: int) -> Layout:
    """Return the tables of ring member ``index``. The cache compares ``geometry`` by identity."""
    finish = geometry.members - 2

    def pair(bucket: int, partition: int, chunk: int) -> tuple[int, int]:
        w, v = weights(bucket, partition, chunk)
        # Decoding divides by the sum of ``w * v`` over a bucket's chunks, modulo 2**64, so that sum must be
        # odd. Weights are normally odd, so a bucket with an even number of chunks needs one even weight.
        count = geometry.members * geometry.chunks_per_partition(bucket)
        return w, v ^ 1 if partition == chunk == 0 and count % 2 == 0 else v

    own, sent, received, finished = [], [], [], []
    for number in range(geometry.total):
        bucket, _, step, chunk = geometry.locate(number)
        own.append((bucket, pair(bucket, index, chunk)[0]) if step == 0 else (-1, 0))
        w, _ = pair(bucket, geometry.sent_partition(index, step), chunk)
        sent.append((bucket, w, min(step + 1, geometry.members)))
        w, _ = pair(bucket, geometry.received_partition(index, step), chunk)
        received.append((bucket, w if step <= finish else 0, step >= finish))
    finishers: list[list[int]] = [[] for _ in geometry.buckets]
    divisor = [0] * len(geometry.buckets)
    for number in range(geometry.finished_total):
        bucket, _, step, chunk = geometry.locate_finished(number)
        w, v = pair(bucket, geometry.received_partition(index, step), chunk)
        finished.append((bucket, w))
        finishers[bucket].append(v)
        divisor[bucket] += w * v
    return Layout(own, sent, received, finished, finishers, [pow(total, -1, 1 << 64) for total in divisor])


def _sums(table: Layout, chunks: list[int]) -> list[int]:
    """Decode each bucket's integer gradient sum from the fully reduced ``chunks``, in completion order."""
    sums, at = [], 0
    for finishers, inverse in zip(table.finishers, table.inverse, strict=True):
        end = at + len(finishers)
        sums.append(sum(map(mul, chunks[at:end], finishers)) * inverse & MASK)
        at = end
    sums[-1] = (sums[-1] + sum(chunks[at:])) & MASK  # a chunk too many must not go unseen
    return sums


class RingShares:
    """Holds all ring members' gradients, from which any chunk of their all-reduce can be computed."""

    __slots__ = ("_gradients", "_members", "_sent", "_totals")

    def __init__(self, geometry: Geometry) -> None:
        self._members = geometry.members
        self._sent = [layout(geometry, index).sent for index in range(geometry.members)]
        self._gradients: list[Any] = [None] * geometry.members
        self._totals: list[int] | None = None

    def put(self, index: int, gradients: Sequence[int]) -> None:
        """Record the ``gradients`` of member ``index``, one for each bucket."""
        self._gradients[index], self._totals = gradients, None

    def totals(self) -> list[int]:
        """Return the sum of each bucket. All members must have put their gradients."""
        if self._totals is None:
            self._totals = [sum(shares) & MASK for shares in zip(*self._gradients, strict=True)]
        return self._totals

    def passed(self, index: int, number: int) -> int:
        """Return the partial sum that member ``index`` sends as chunk ``number``."""
        bucket, w, terms = self._sent[index % self._members][number]
        total = 0
        for i in range(index - terms + 1, index + 1):  # its own share, and those of the members before it
            total += self._gradients[i % self._members][bucket]
        return total * w & MASK


class Exchange:
    """Runs one rank's part of a ring all-reduce, with one integer for each gradient bucket.

    The input gradients are never modified; the sums have their own buffer (design 3.3). When ``finish`` skips
    ahead, only a chunk count and the bucket totals are stored. ``tapped`` means that recovering ranks will
    ask for the reduced chunks, even after the optimizer step.
    """

    __slots__ = (
        "tapped",
        "_members",
        "_layout",
        "_own",
        "_received",
        "gradients",
        "_known",
        "_totals",
        "_done",
        "_finish",
        "_result",
    )
    learned = False
    shares = RingShares

    def __init__(
        self, geometry: Geometry, index: int, grads: Sequence[int] | None, tapped: bool = False
    ) -> None:
        """Begin a round at ring member ``index``, which sends zeros if ``grads`` is None."""
        table = layout(geometry, index)
        self.tapped = tapped
        self._members = geometry.members
        self._layout = table
        self._own, self._received = table.own, table.received
        self.gradients = [0] * len(geometry.buckets) if grads is None else grads
        self._known, self._totals = 0, self.gradients  # the first chunks, and the sums that they are of
        self._done: list[int] = []  # those after them
        self._finish = self._done.append
        self._result: list[int] | None = None

    def produce(self, number: int) -> int:
        """Return outgoing chunk ``number`` from the local gradient. This rank must be its first sender."""
        bucket, w = self._own[number]
        assert bucket >= 0, "only a first share is made from the own gradient alone"
        return self.gradients[bucket] * w & MASK

    def take(self, number: int, data: int) -> int:
        """Add this rank's gradient to the received chunk ``number``, unless it is fully summed, and return
        the result for the next member. Chunks must come in order."""
        bucket, w, finished = self._received[number]
        if w:
            data = data + self.gradients[bucket] * w & MASK
        if finished:
            self._finish(data)
        return data

    @property
    def done(self) -> int:
        """The number of chunks that are fully summed at this rank."""
        return self._known + len(self._done)

    def finish(self, count: int, totals: Sequence[int]) -> None:
        """Skip ahead until ``count`` chunks are fully summed, computing them from the bucket ``totals``."""
        if self._done:
            self._done += self._chunks(totals, self.done, count)
        else:
            self._known, self._totals = count, totals

    def _chunks(self, totals: Sequence[int], first: int, end: int) -> list[int]:
        """Compute the fully summed chunks ``first`` to ``end - 1`` from the buckets' sums, ``totals``."""
        return [totals[bucket] * w & MASK for bucket, w in self._layout.finished[first:end]]

    def finished(self, index: int) -> int:
        """Return the ``index``-th fully summed chunk of this rank, for a rank that is catching up."""
        if index < self._known or self._members == 1:
            return self._chunks(self._totals, index, index + 1)[0]
        return self._done[index - self._known]

    def reduced(self) -> list[int]:
        """Return each bucket's gradient sum. It is cached, so call this only after all chunks arrived."""
        if self._result is None:
            if self._members == 1 or (self._known == len(self._layout.finished) and not self._done):
                self._result = list(self._totals)  # what adding the chunks up would come to
            else:
                self._result = _sums(self._layout, [*self._chunks(self._totals, 0, self._known), *self._done])
        return self._result


class HeldRound:
    """Collects a round's sums at a learner, from the finished chunks that ring member ``index`` forwards."""

    __slots__ = ("_layout", "_done")
    tapped = False
    learned = True

    def __init__(self, geometry: Geometry, index: int) -> None:
        self._layout = layout(geometry, index)
        self._done: list[int] = []

    def store(self, index: int, data: int) -> None:
        """Keep a fully summed chunk, which is the ``index``-th that its sender has completed."""
        assert index == len(self._done), "finished chunks come in order, each once"
        self._done.append(data)

    def reduced(self) -> list[int]:
        return _sums(self._layout, self._done)

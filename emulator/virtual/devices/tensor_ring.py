"""Emulates the data of the ring all-reduce (FTAR) with real tensors: each chunk is a slice of a bucket.

A rank's gradient is cut into pieces, one for each chunk. Fully summed chunks are stored as they arrive, and
concatenated once, on demand. Tensors that were sent or received are never changed in place, because a chunk
in flight may be a view of the sender's gradient.
"""

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import torch

from ftruntime.protocol.geometry import Geometry

Tensor = torch.Tensor


class Bucket(NamedTuple):
    """Describes a bucket, which consists of the gradient slices ``first`` to ``end - 1``. ``turns[k, e]`` is
    the ring member whose gradient is the k-th to be added to element e."""

    first: int
    end: int
    turns: Tensor


class Layout(NamedTuple):
    """Lookup tables that say what one ring member does with each chunk. A *place* is the index of a chunk's
    slice of the gradient (a *piece*), and a chunk is *finished* when it holds the sum of all members.

    own:       by chunk number: its place if the chunk begins at this member, else -1
    sent:      by chunk number: (place, how many members it sums: this one and those before it)
    received:  by chunk number: (place, whether this member adds to it, whether it is then finished)
    finished:  the place of each finished chunk, in the order of finishing
    sizes:     by place: the number of elements in the piece; it covers all buckets, in the order of elements
    buckets:   the description of each bucket, which is the same for all members
    """

    own: list[int]
    sent: list[tuple[int, int]]
    received: list[tuple[int, bool, bool]]
    finished: list[int]
    sizes: list[int]
    buckets: list[Bucket]


@lru_cache(maxsize=256)
def layout(geometry: Geometry, index: int, elements: int) -> Layout:
    """Return the tables of ring member ``index``. The cache compares ``geometry`` by identity."""
    places, sizes = _places(geometry, elements)
    finish, own, sent, received, finished = geometry.members - 2, [], [], [], []
    for number in range(geometry.total):
        bucket, _, step, chunk = geometry.locate(number)
        own.append(places[bucket, index, chunk] if step == 0 else -1)
        sent.append(
            (places[bucket, geometry.sent_partition(index, step), chunk], min(step + 1, geometry.members))
        )
        place = places[bucket, geometry.received_partition(index, step), chunk]
        received.append((place, step <= finish, step >= finish))
    for number in range(geometry.finished_total):
        bucket, _, step, chunk = geometry.locate_finished(number)
        finished.append(places[bucket, geometry.received_partition(index, step), chunk])
    return Layout(own, sent, received, finished, sizes, _buckets(geometry, elements))


def _places(geometry: Geometry, elements: int) -> tuple[dict[tuple[int, int, int], int], list[int]]:
    """Cut each bucket's ``elements`` into pieces, in the proportions of its chunks. Return each chunk's piece
    index, and each piece's size."""
    places: dict[tuple[int, int, int], int] = {}
    sizes: list[int] = []
    for bucket, length in enumerate(geometry.buckets):
        for partition in range(geometry.members):
            for chunk in range(geometry.chunks_per_partition(bucket)):
                start, end = geometry.byte_range(bucket, partition, chunk)
                places[bucket, partition, chunk] = len(sizes)
                sizes.append(end * elements // max(length, 1) - start * elements // max(length, 1))
    return places, sizes


@lru_cache(maxsize=64)
def _buckets(geometry: Geometry, elements: int) -> list[Bucket]:
    places, sizes = _places(geometry, elements)
    found, members = [], geometry.members
    for bucket in range(len(geometry.buckets)):
        chunks = geometry.chunks_per_partition(bucket)
        first, end = places[bucket, 0, 0], places[bucket, 0, 0] + members * chunks
        starts = torch.tensor([place // chunks for place in range(members * chunks)])
        starts = starts.repeat_interleave(torch.tensor(sizes[first:end]))
        found.append(Bucket(first, end, (starts + torch.arange(members).unsqueeze(1)) % members))
    return found


class TensorShares:
    """Holds all members' gradients, from which any chunk of a round can be computed. It adds them in the
    ring's order, so the result has the bits that the ring would give."""

    def __init__(self, geometry: Geometry) -> None:
        self._geometry = geometry
        self._gradients: list[Any] = [None] * geometry.members
        self._totals: Sequence[Tensor] = ()
        self._pieces: dict[int, Sequence[Tensor]] = {}

    def put(self, index: int, gradients: Tensor) -> None:
        """Record the flat ``gradients`` of member ``index``."""
        self._gradients[index], self._totals = gradients, ()
        self._pieces.pop(index, None)

    def _layout(self, index: int) -> Layout:
        known = next(grads for grads in self._gradients if grads is not None)
        return layout(self._geometry, index, len(known) // len(self._geometry.buckets))

    def totals(self) -> Sequence[Tensor]:
        """Return the members' summed gradient, split into chunks. All members must have called ``put``."""
        if not self._totals:
            table = self._layout(0)
            rows = torch.stack(self._gradients).view(self._geometry.members, len(table.buckets), -1)
            summed = [_sum_in_turns(rows[:, b], bucket.turns) for b, bucket in enumerate(table.buckets)]
            self._totals = torch.cat(summed).split(table.sizes)
        return self._totals

    def passed(self, index: int, number: int) -> Tensor:
        """Return the partial sum that member ``index`` sends as chunk ``number``."""
        members, index = self._geometry.members, index % self._geometry.members
        place, terms = self._layout(index).sent[number]
        if terms == members:
            return self.totals()[place]
        total = self._piece(index - terms + 1, place)
        for i in range(index - terms + 2, index + 1):
            total = total + self._piece(i, place)
        return total

    def _piece(self, index: int, place: int) -> Tensor:
        index %= self._geometry.members
        if index not in self._pieces:
            self._pieces[index] = self._gradients[index].split(self._layout(index).sizes)
        return self._pieces[index][place]


def _sum_in_turns(shares: Tensor, turns: Tensor) -> Tensor:
    """Sum ``shares[i, e]`` over the members i, for each element e in the order that ``turns`` gives."""
    total, *others = shares.gather(0, turns).unbind()
    for share in others:
        total = total + share
    return total


class TensorExchange:
    """One round of FTAR at one rank, in which the flat gradient ``grads`` is summed with the others."""

    __slots__ = ("tapped", "_grads", "_index", "_layout", "_shares", "_sums")
    learned = False
    shares = TensorShares

    def __init__(self, geometry: Geometry, index: int, grads: Tensor, tapped: bool) -> None:
        self.tapped, self._index, self._grads = tapped, index, grads
        self._layout = layout(geometry, index, len(grads) // len(geometry.buckets))
        self._shares: tuple[Tensor, ...] = ()
        self._sums = Sums(self._layout, grads)
        if geometry.members == 1:
            self._sums.fill(self._split())

    def produce(self, number: int) -> Tensor:
        """Return outgoing chunk ``number`` from the local gradient. This rank must be its first sender."""
        place = self._layout.own[number]
        assert place >= 0, "only a first share is made from the own gradient alone"
        return (self._shares or self._split())[place]

    def _split(self) -> tuple[Tensor, ...]:
        """Split this rank's gradient into one slice for each chunk, on first use."""
        self._shares = self._grads.split(self._layout.sizes)
        return self._shares

    def take(self, number: int, data: Tensor) -> Tensor:
        """Add this rank's share to received chunk ``number``, unless it is fully summed, and return it."""
        place, adds, finishes = self._layout.received[number]
        if adds:
            data = data + (self._shares or self._split())[place]
        if finishes:
            self._sums.put(place, data)
        return data

    def finished(self, index: int) -> Tensor:
        piece = self._sums.pieces[self._layout.finished[index]]
        assert piece is not None, "a chunk is tapped once it is finished"
        return piece

    def reduced(self) -> Tensor:
        return self._sums.whole()

    @property
    def gradients(self) -> Tensor:
        """This rank's gradient, as one flat tensor."""
        return self._grads

    @property
    def done(self) -> int:
        """The number of chunks that are fully summed at this rank."""
        return self._sums.count

    def finish(self, count: int, totals: Sequence[Tensor]) -> None:
        """Skip ahead until ``count`` chunks are fully summed, using the precomputed sums in ``totals``."""
        if self.done == 0 and count == len(totals):
            self._sums.fill(totals)
            return
        for place in self._layout.finished[self.done : count]:
            self._sums.put(place, totals[place])


class TensorHeld:
    """Collects a round's sums at a learner. ``like`` is a flat tensor of their size and type."""

    __slots__ = ("_layout", "_sums")
    learned = True
    tapped = False

    def __init__(self, geometry: Geometry, index: int, like: Tensor) -> None:
        self._layout = layout(geometry, index, len(like) // len(geometry.buckets))
        self._sums = Sums(self._layout, like)

    def store(self, index: int, data: Tensor) -> None:
        self._sums.put(self._layout.finished[index], data)

    def reduced(self) -> Tensor:
        return self._sums.whole()


class Sums:
    """Collects the fully summed pieces of a gradient. Missing ones read as NaN."""

    __slots__ = ("pieces", "_left", "_like", "_sizes", "_whole")

    def __init__(self, table: Layout, like: Tensor) -> None:
        self.pieces: list[Tensor | None] = [None] * len(table.sizes)
        self._left, self._sizes, self._like = len(table.sizes), table.sizes, like
        self._whole: Tensor | None = None

    def put(self, place: int, data: Tensor) -> None:
        if self.pieces[place] is None:
            self._left -= 1
        self.pieces[place] = data
        self._whole = None

    def fill(self, pieces: Sequence[Tensor]) -> None:
        """Store all slices of the summed gradient at once. No slice may have been stored before."""
        self.pieces = list(pieces)
        self._left, self._whole = 0, None

    @property
    def count(self) -> int:
        return len(self.pieces) - self._left

    def whole(self) -> Tensor:
        """Return all pieces as one flat tensor, which is cached until another piece arrives."""
        if self._whole is None:
            pairs = zip(self.pieces, self._sizes, strict=True)
            self._whole = torch.cat([self._missing(size) if p is None else p for p, size in pairs])
        return self._whole

    def _missing(self, size: int) -> Tensor:
        return self._like.new_full((size,), math.nan)

"""Emulates the data of the ring all-reduce (FTAR) with real tensors: each chunk is a slice of a bucket.

A rank's gradient is cut into pieces, one for each chunk. Fully summed chunks are stored as they arrive, and
concatenated once, on demand. Tensors that were sent or received are never changed in place, because a chunk
in flight may be a view of the sender's gradient.
"""

import math
from collections.abc import Sequence
from functools import cached_property, lru_cache, reduce
from typing import Any, NamedTuple

import torch

from ftruntime.protocol.geometry import Geometry

Tensor = torch.Tensor


class Layout(NamedTuple):
    """Lookup tables that say what one ring member does with each chunk. A *place* is the index of a chunk's
    slice of the gradient (a *piece*), and a chunk is *finished* when it holds the sum of all members.

    own:       by chunk number: its place if the chunk begins at this member, else -1
    sent:      by chunk number: (place, how many members it sums: this one and those before it)
    received:  by chunk number: (place, whether this member adds to it, whether it is then finished)
    finished:  the place of each finished chunk, in the order of finishing
    sizes:     by place: the number of elements in the piece; it covers all buckets, in the order of elements
    """

    own: list[int]
    sent: list[tuple[int, int]]
    received: list[tuple[int, bool, bool]]
    finished: list[int]
    sizes: list[int]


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
    return Layout(own, sent, received, finished, sizes)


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
def _turns(geometry: Geometry, elements: int) -> Tensor:
    """Return a table whose entry [k, e] is the member whose gradient is the k-th to be added to element e."""
    places, sizes = _places(geometry, elements)
    starts = torch.tensor([partition for _, partition, _ in places]).repeat_interleave(torch.tensor(sizes))
    return (starts + torch.arange(geometry.members).unsqueeze(1)) % geometry.members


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
            rows = torch.stack(self._gradients)
            turns = _turns(self._geometry, rows.shape[1] // len(self._geometry.buckets))
            self._totals = reduce(torch.add, rows.gather(0, turns).unbind()).split(self._layout(0).sizes)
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


class _Sums:
    """Collects the fully summed pieces of a gradient. ``like`` is a flat tensor of its size and type."""

    def __init__(self, geometry: Geometry, index: int, like: Tensor) -> None:
        self._layout = layout(geometry, index, len(like) // len(geometry.buckets))
        self._like = like
        self._pieces: dict[int, Tensor] = {}  # by place
        self._whole: Tensor | None = None

    def _put(self, place: int, data: Tensor) -> None:
        self._pieces[place], self._whole = data, None

    def reduced(self) -> Tensor:
        """Return the pieces as one tensor, which is cached until another arrives. Missing ones are NaN."""
        if self._whole is None:
            pieces = [
                self._pieces[place] if place in self._pieces else self._like.new_full((size,), math.nan)
                for place, size in enumerate(self._layout.sizes)
            ]
            self._whole = torch.cat(pieces)
        return self._whole


class TensorExchange(_Sums):
    """One round of FTAR at one rank, in which the flat gradient ``grads`` is summed with the others."""

    learned = False
    shares = TensorShares

    def __init__(self, geometry: Geometry, index: int, grads: Tensor, tapped: bool) -> None:
        super().__init__(geometry, index, grads)
        self.tapped, self.gradients = tapped, grads
        if geometry.members == 1:
            self._pieces = dict(enumerate(self._own))

    @cached_property
    def _own(self) -> tuple[Tensor, ...]:
        """This rank's gradient, with one slice for each chunk."""
        return torch.split(self.gradients, self._layout.sizes)

    def produce(self, number: int) -> Tensor:
        """Return outgoing chunk ``number`` from the local gradient. This rank must be its first sender."""
        place = self._layout.own[number]
        assert place >= 0, "only a first share is made from the own gradient alone"
        return self._own[place]

    def take(self, number: int, data: Tensor) -> Tensor:
        """Add this rank's share to received chunk ``number``, unless it is fully summed, and return it."""
        place, adds, finishes = self._layout.received[number]
        if adds:
            data = data + self._own[place]
        if finishes:
            self._put(place, data)
        return data

    def finished(self, index: int) -> Tensor:
        place = self._layout.finished[index]
        assert place in self._pieces, "a chunk is tapped once it is finished"
        return self._pieces[place]

    @property
    def done(self) -> int:
        """The number of chunks that are fully summed at this rank."""
        return len(self._pieces)

    def finish(self, count: int, totals: Sequence[Tensor]) -> None:
        """Skip ahead until ``count`` chunks are fully summed, using the precomputed sums in ``totals``."""
        self._pieces |= {place: totals[place] for place in self._layout.finished[self.done : count]}
        self._whole = None


class TensorHeld(_Sums):
    """Collects a round's sums at a learner."""

    learned = True
    tapped = False

    def store(self, index: int, data: Tensor) -> None:
        self._put(self._layout.finished[index], data)

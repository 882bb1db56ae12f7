"""Finds data races: unordered accesses of two streams to the same bytes, at least one of them a write."""

from __future__ import annotations

import os
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np

from ..timing.recording import stream_name
from .streams import Clock, Stream, Streams

MAX_REGIONS = 4096  # remembered for each allocation and stream
MAX_OVERLAP_WORK: Any = 100_000  # numpy's stubs allow only 0 and -1
_LOG_VARIABLE = "_MOCK_GPU_RACE_LOG"  # a file by which this project's tests see the races of all processes


class Region(NamedTuple):
    """Describes which bytes a tensor occupies. Strides are in elements."""

    address: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    item_bytes: int

    @property
    def end(self) -> int:
        last = sum((size - 1) * stride for size, stride in zip(self.shape, self.strides, strict=True))
        return self.address + (last + 1) * self.item_bytes

    def overlaps(self, other: Region) -> bool:
        """Return whether two regions share a byte. It is exact for interleaved ones too, such as columns."""
        if self.end <= other.address or other.end <= self.address:
            return False
        try:
            return bool(np.shares_memory(self._array(), other._array(), MAX_OVERLAP_WORK))
        except np.exceptions.TooHardError:
            return True

    def _array(self) -> Any:
        strides = tuple(stride * self.item_bytes for stride in self.strides)
        layout = {"shape": tuple(self.shape), "strides": strides, "typestr": f"|V{self.item_bytes}"}
        return np.asarray(SimpleNamespace(__array_interface__={"data": (self.address, True), **layout}))


class Operation(NamedTuple):
    """Names one queued operation. ``tick`` is its number on its stream, and ``place`` its source line."""

    name: str
    place: str
    stream: Stream
    tick: int

    def __str__(self) -> str:
        return f"{self.name} at {self.place} on {stream_name(self.stream)}"


class Race(NamedTuple):
    """Holds two operations that race. ``reused`` says that the memory was reallocated between them."""

    first: Operation
    second: Operation
    reused: bool

    def __str__(self) -> str:
        if self.reused:
            remedy = "call record_stream before it is freed, or wait_stream before it is used"
            return f"race: {self.second} uses freed memory that {self.first} may still use: {remedy}"
        remedy = "order them with wait_stream or an event"
        return f"race: {self.second} and {self.first} use the same memory, and one writes: {remedy}"

    def log(self) -> None:
        if path := os.environ.get(_LOG_VARIABLE):
            with open(path, "a", encoding="utf-8") as file:
                file.write(f"{self}\n")


class History:
    """Records the accesses to one block of memory, by its present tensor and by earlier ones."""

    __slots__ = ("_live", "_freed")

    def __init__(self) -> None:
        self._live: dict[Stream, dict[tuple[Region, bool], Operation]] = {}  # oldest first
        self._freed: dict[Stream, tuple[int, int, Operation]] = {}  # start, end, last access

    def access(self, operation: Operation, region: Region, writes: bool, streams: Streams) -> Iterator[Race]:
        """Record an access, and yield the races that it is part of."""
        own = operation.stream
        for stream, accesses in self._live.items():
            if stream != own:
                ordered = streams.ordered_ticks(stream, own)
                for (other, wrote), earlier in reversed(accesses.items()):
                    if earlier.tick <= ordered:
                        break
                    if (writes or wrote) and region.overlaps(other):
                        yield Race(earlier, operation, False)
                        break
        for stream, (start, end, earlier) in self._freed.items():
            if writes and stream != own and earlier.tick > streams.ordered_ticks(stream, own):
                if region.address < end and start < region.end:
                    yield Race(earlier, operation, True)
        accesses = self._live.setdefault(own, {})
        accesses.pop((region, writes), None)
        accesses[region, writes] = operation
        if len(accesses) > MAX_REGIONS:
            del accesses[next(iter(accesses))]

    def free(self, start: int, end: int, awaited: Clock) -> None:
        """Note that the block's tensor was freed. The work that ``awaited`` covers ends before any reuse."""
        for stream, accesses in self._live.items():
            if (last := next(reversed(accesses.values()))).tick > awaited.get(stream, 0):
                self._freed[stream] = start, end, last
        self._live = {}

    def inherit(self, other: History) -> None:
        """Copy each stream's latest access from the history ``other``, when memory blocks split or merge."""
        for stream, access in other._freed.items():
            if stream not in self._freed or self._freed[stream][2].tick < access[2].tick:
                self._freed[stream] = access

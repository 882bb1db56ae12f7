"""Finds data races: unordered accesses of two streams to the same bytes, at least one of them a write."""

import os
from types import SimpleNamespace
from typing import Any, NamedTuple, TypeAlias

import msgspec
import numpy as np

from .layouts import Layout
from .streams import Clock, Stream, Streams
from .timing.recording import stream_name

MAX_REGIONS = 4096  # remembered for each allocation and stream
MAX_OVERLAP_WORK: Any = 100_000  # numpy's stubs allow only 0 and -1
_LOG_VARIABLE = "_MOCK_GPU_RACE_LOG"  # a file by which this project's tests see the races of all processes
Region: TypeAlias = tuple[int, Layout, bool]  # a tensor's address and layout, and whether it is written


def _conflict(one: Region, other: Region) -> bool:
    """Return whether two regions share a byte that one writes. It is exact for interleaved ones too."""
    (start, layout, writes), (other_start, other_layout, wrote) = one, other
    if not (writes or wrote):
        return False
    if start + layout.span_bytes <= other_start or other_start + other_layout.span_bytes <= start:
        return False
    try:
        return bool(
            np.shares_memory(_array(start, layout), _array(other_start, other_layout), MAX_OVERLAP_WORK)
        )
    except np.exceptions.TooHardError:
        return True


def _array(address: int, layout: Layout) -> Any:
    strides = tuple(stride * layout.item_bytes for stride in layout.strides)
    interface = {"shape": tuple(layout.shape), "strides": strides, "typestr": f"|V{layout.item_bytes}"}
    return np.asarray(SimpleNamespace(__array_interface__={"data": (address, True), **interface}))


class Operation(msgspec.Struct, gc=False):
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


class History(msgspec.Struct, gc=False):
    """Records the accesses to one block of memory, by its present tensor and by earlier ones.

    freed:  for each stream, the start and the end of the earlier tensor that it used last, and that use
    live:   for each stream, its accesses to the present tensor, oldest first
    """

    freed: dict[Stream, tuple[int, int, Operation]] = {}
    live: dict[Stream, dict[Region, Operation]] = {}

    def add(self, operation: Operation, region: Region) -> bool:
        """Record an access. Return whether it may be in a race, because another stream has used the block."""
        own, live = operation.stream, self.live
        if own not in live:
            live[own] = {region: operation}
        else:
            accesses = live[own]
            if accesses.pop(region, None) is None and len(accesses) == MAX_REGIONS:
                del accesses[next(iter(accesses))]
            accesses[region] = operation
        return len(live) > 1 or (region[2] and len(self.freed) > (own in self.freed))

    def races(self, operation: Operation, region: Region, streams: Streams) -> list[Race]:
        own, races = operation.stream, []
        awaited, finished = streams.clocks[own], streams.finished
        for stream, accesses in self.live.items():
            for other, earlier in reversed(accesses.items()) if stream != own else ():
                if earlier.tick <= awaited.get(stream, 0) or earlier.tick <= finished.get(stream, 0):
                    break
                if _conflict(region, other):
                    races.append(Race(earlier, operation, False))
                    break
        address, layout, writes = region
        for stream, (start, end, earlier) in self.freed.items() if writes else ():
            if earlier.tick > awaited.get(stream, 0) and earlier.tick > finished.get(stream, 0):
                if address < end and start < address + layout.span_bytes:
                    races.append(Race(earlier, operation, True))
        return races

    def free(self, start: int, end: int, awaited: Clock | None) -> None:
        """Note that the block's tensor was freed. The work that ``awaited`` covers ends before any reuse."""
        for stream in self.live:
            _, last = self.live[stream].popitem()
            if not awaited or last.tick > awaited.get(stream, 0):
                self.freed[stream] = start, end, last
        self.live.clear()

    def inherit(self, other: History) -> None:
        """Copy each stream's latest access from the history ``other``, when memory blocks merge."""
        freed = self.freed
        for stream, access in other.freed.items():
            if stream not in freed or freed[stream][2].tick < access[2].tick:
                freed[stream] = access

"""Finds data races: unordered accesses of two streams to the same bytes, at least one of them a write.

Most blocks are used only by the stream that has allocated them, and so cannot be in a race. Their accesses
are only appended to a list, which is sorted out when another stream comes.
"""

import os
from types import SimpleNamespace
from typing import Any, NamedTuple, TypeAlias

import msgspec
import numpy as np

from .layouts import Layout
from .streams import Clock, Stream, Streams
from .timing.recording import stream_name

MAX_REGIONS = 4096  # remembered for each allocation and stream
MAX_RECENT = 16  # accesses that are not yet sorted out; most tensors are freed after fewer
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
    """Names one queued operation. ``tick`` is its number, and ``place`` its source line."""

    name: str
    place: str
    stream: Stream
    tick: int

    def __str__(self) -> str:
        return f"{self.name} at {self.place} on {stream_name(self.stream)}"


Freed: TypeAlias = tuple[int, int, Operation]  # the start and the end of a tensor, and its last use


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


class Past(msgspec.Struct, gc=False):
    """Names, for each stream, the freed tensor that it has used last in a range of memory. It never changes,
    so the parts of a range share it. ``own`` is that of the stream to which the memory belongs."""

    own: Freed | None
    others: dict[Stream, Freed]

    def merged(self, past: Past) -> Past:
        """Return the past of two neighbouring ranges."""
        newer = past if self.own is None or (past.own and past.own[2].tick > self.own[2].tick) else self
        if self.others is past.others:
            return newer
        others = self.others
        for stream, freed in past.others.items():
            if stream not in others or others[stream][2].tick < freed[2].tick:
                others = others | {stream: freed}
        return Past(newer.own, others)


UNUSED = Past(None, {})


class History(msgspec.Struct, eq=False, gc=False):
    """Records the accesses to the ``requested`` bytes at ``address``, which ``stream`` has allocated.

    safe_stream: one whose accesses cannot be in a race, and need only be appended to ``recent``
    recent:      the newest accesses, oldest first
    live:        for each stream, its last earlier access to each region, oldest first
    """

    address: int
    requested: int
    stream: Stream
    past: Past
    safe_stream: Stream | None
    recent: list[tuple[Operation, int, Layout, bool]]
    live: dict[Stream, dict[Region, Operation]]

    def races(self, streams: Streams) -> list[Race]:
        """Return the races of the newest access."""
        operation, address, layout, writes = self.recent[-1]
        own, races = operation.stream, []
        if self.live or own != self.stream or len(self.recent) > MAX_RECENT:
            self._sort_out()
        awaited, finished = streams.clocks[own], streams.finished
        is_safe = own == self.stream
        for stream, accesses in self.live.items():
            for other, earlier in reversed(accesses.items()) if stream != own else ():
                if earlier.tick <= max(awaited.get(stream, 0), finished.get(stream, 0)):
                    break
                is_safe = False
                if _conflict((address, layout, writes), other):
                    races.append(Race(earlier, operation, False))
                    break
        for start, end, earlier in filter(None, (self.past.own, *self.past.others.values())):
            if earlier.tick > max(awaited.get(earlier.stream, 0), finished.get(earlier.stream, 0)):
                is_safe = False
                if writes and address < end and start < address + layout.span_bytes:
                    races.append(Race(earlier, operation, True))
        self.safe_stream = own if is_safe else None  # Clocks only rise, so it stays safe until another comes.
        return races

    def _sort_out(self) -> None:
        for access in self.recent:
            operation, region = access[0], access[1:]
            accesses = self.live.setdefault(operation.stream, {})
            if accesses.pop(region, None) is None and len(accesses) == MAX_REGIONS:
                del accesses[next(iter(accesses))]
            accesses[region] = operation
        self.recent.clear()

    def free(self, awaited: Clock | None) -> Past:
        """Return what the freed tensor leaves. The work that ``awaited`` covers ends before any reuse."""
        own, others = self.past.own, self.past.others
        lasts = [next(reversed(accesses.values())) for accesses in self.live.values()] if self.live else []
        if self.recent:
            lasts.append(self.recent[-1][0])
        for last in lasts:
            if not awaited or last.tick > awaited.get(last.stream, 0):
                freed = self.address, self.address + self.requested, last
                if last.stream == self.stream:
                    own = freed
                else:
                    others = others | {last.stream: freed}
        return Past(own, others)

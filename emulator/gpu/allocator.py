"""A device's memory, handed out by the rules of torch's caching allocator.

Segments belong to one stream, are split by best fit, and stay reserved until memory runs out. So
fragmentation counts, and a freed block is reused as early as on a GPU. Addresses are those of host pages.

With ``expandable_segments``, a segment is only a range of addresses, and its pages are reserved as blocks
reach them. Free pages can be released between blocks that are in use, but until memory runs out they too
stay with their stream. So far more may be reserved than is ever allocated.
"""

import ctypes
import mmap
from bisect import bisect_left, bisect_right, insort
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from .models import GIB, MIB, format_bytes
from .races import UNUSED, History, Past
from .streams import Clock, Stream

if TYPE_CHECKING:
    import torch

ALIGNMENT = 512
SMALL_BYTES, MEDIUM_BYTES = MIB, 10 * MIB
SMALL_SEGMENT, MEDIUM_SEGMENT = 2 * MIB, 20 * MIB
MAX_EXPANDABLE_BYTES = 256 * GIB  # of one segment, so that a process does not run out of addresses
MAP_NORESERVE = 0x4000
Pool: TypeAlias = tuple[Stream, int, bool]  # stream, pool of a CUDA graph or 0, for small blocks
Gap: TypeAlias = tuple[int, int, Past]  # the size and the address of free memory


class Span(NamedTuple):
    """The addresses of one tensor in a block without values. Its first ``stored_bytes`` do hold data."""

    start: int
    end: int
    dtype: torch.dtype
    stored_bytes: int


class Block(History):
    """Describes one allocation. ``size`` includes what is added to the requested bytes.

    gaps:        those of the pool to which it returns
    purpose:     for the report on peak memory
    has_values:  whether it holds data, or only counts as used memory; None until its first kernel
    constant:    the value that comparisons assume for every element, if the block holds no data
    invented:    it holds placeholders from a skipped operation, so bad values are not the program's fault
    dtype:       that of its first kernel
    spans:       cover it in order, if it has tracked elements (``tracking.py``)
    missed_writes: the skipped writes that neither its values nor its tracked elements reflect
    """

    size: int
    gaps: list[Gap]
    purpose: str
    has_values: bool | None = None
    constant: float | None = None
    written: bool = False
    invented: bool = False
    recorded_streams: tuple[Stream, ...] = ()
    dtype: torch.dtype | None = None
    spans: list[Span] = []  # noqa: RUF012  (msgspec copies it)
    missed_writes: int = 0

    def span_at(self, address: int) -> Span:
        return self.spans[bisect_right(self.spans, address, key=lambda span: span.start) - 1]

    def stores(self, address: int, size: int) -> bool:
        """Return whether one of its spans holds data in all these bytes."""
        if not self.spans:
            return False
        span = self.span_at(address)
        return address + size <= span.start + span.stored_bytes


@dataclass(slots=True)
class Statistic:
    """One entry of ``torch.cuda.memory_stats``. ``at_reset`` was current when ``allocated`` was last 0."""

    current: int = 0
    peak: int = 0
    allocated: int = 0
    at_reset: int = 0

    def add(self, amount: int) -> None:
        self.current += amount
        self.allocated += amount
        if self.current > self.peak:
            self.peak = self.current

    def as_dict(self) -> dict[str, int]:
        freed = self.at_reset + self.allocated - self.current
        return {"current": self.current, "peak": self.peak, "allocated": self.allocated, "freed": freed}


class Allocator:
    """Hands out one GPU's memory. It calls ``synchronize`` before it releases any, as cudaFree does.

    ``expandable`` may change only until the first allocation.
    """

    def __init__(self, limit_bytes: int, synchronize: Callable[[], object], expandable: bool = False) -> None:
        self.limit_bytes, self._synchronize, self.expandable = limit_bytes, synchronize, expandable
        self.allocated, self.reserved, self.requested, self.count = (Statistic() for _ in range(4))
        self.peak_bytes = self.retries = self.failures = 0  # the peak is not reset by the program
        self.peak_reserved_bytes = 0
        self.step_peak_bytes = 0  # of allocated memory, since a dry run has last reset it
        self.kept_bytes = 0  # the peak of reserved memory, which the machine resets after the first step
        self.refused_bytes = 0  # what would have been allocated in all, if the last failure had succeeded
        self.blocks: dict[int, Block] = {}  # by address
        self._at_peak: list[Block] | None = None  # None while nothing has been freed since the peak
        self._gaps: defaultdict[Pool, list[Gap]] = defaultdict(list)  # sorted
        self._gap_from: dict[int, Gap] = {}
        self._gap_until: dict[int, Gap] = {}
        self._segments: dict[int, mmap.mmap] = {}
        self._unused: defaultdict[int, list[int]] = defaultdict(list)  # addresses of released segments
        self._pages: set[int] = set()  # addresses of the reserved pages of expandable segments

    def allocate(self, requested: int, stream: Stream, graph_pool: int = 0, purpose: str = "") -> Block:
        """Return the smallest free block that fits, or one from a new segment. Raises MemoryError."""
        size = requested + -requested % ALIGNMENT
        allocated = self.allocated
        if allocated.current + size > self.limit_bytes:
            raise self._out_of_memory(size)
        pool = stream, graph_pool, size <= SMALL_BYTES
        gaps = self._gaps[pool]
        index = bisect_left(gaps, (size,))
        if self.expandable:
            if index == len(gaps):
                self._add_expandable_segment(size, pool)
            self._reserve_pages(gaps[index][1], size, pool)
        if index < len(gaps):
            room, address, past = gaps.pop(index)
            del self._gap_from[address], self._gap_until[address + room]
        else:
            room, address, past = self._new_segment(size)
        # As in torch, a large block keeps a remainder that only the pool of small blocks could use.
        if room - size > (0 if size <= SMALL_BYTES or self.expandable else SMALL_BYTES):
            self._add_gap(gaps, room - size, address + size, past)
        else:
            size = room
        safe_stream = None if past.others else stream
        block = Block(address, requested, stream, past, safe_stream, [], {}, size, gaps, purpose)
        self.blocks[address] = block
        allocated.add(size)
        self.requested.add(requested)
        self.count.add(1)
        if allocated.current > self.step_peak_bytes:
            self.step_peak_bytes = allocated.current
            if allocated.current > self.peak_bytes:
                self.peak_bytes = allocated.current
                self._at_peak = None
        return block

    def free(self, block: Block, awaited: Clock | None = None) -> None:
        """Give a block back to its stream's pool, and merge it with its free neighbours. ``awaited`` is the
        work for which ``record_stream`` has held it back."""
        if self._at_peak is None:
            self._at_peak = list(self.blocks.values())
        start, size, gaps, past = block.address, block.size, block.gaps, block.free(awaited)
        end = start + size
        del self.blocks[start]
        self.allocated.current -= size
        self.requested.current -= block.requested
        self.count.current -= 1
        if start in self._gap_until and start not in self._segments:
            _, start, before = gap = self._gap_until.pop(start)
            del gaps[bisect_left(gaps, gap)]
            past = before.merged(past)
        if end in self._gap_from and end not in self._segments:
            room, _, after = gap = self._gap_from.pop(end)
            del gaps[bisect_left(gaps, gap)]
            end, past = end + room, past.merged(after)
        self._add_gap(gaps, end - start, start, past)

    def _add_gap(self, gaps: list[Gap], size: int, address: int, past: Past) -> None:
        gap = self._gap_from[address] = self._gap_until[address + size] = size, address, past
        insort(gaps, gap)

    def peak_by_purpose(self) -> dict[str, int]:
        """Return the peak memory in bytes, broken down by purpose (such as parameters), largest first."""
        sizes = Counter[str]()
        for block in self._at_peak or self.blocks.values():
            sizes[block.purpose] += block.size
        return dict(sizes.most_common())

    def empty_cache(self) -> None:
        """Release free segments, or the free pages of expandable segments. CUDA graphs keep their memory."""
        free = [(pool, gap) for pool, gaps in self._gaps.items() if not pool[1] for gap in gaps]
        if not self.expandable:
            free = [(pool, gap) for pool, gap in free if len(self._segments.get(gap[1], b"")) == gap[0]]
        if free or self.expandable:
            self._synchronize()
        for pool, gap in free:
            size, address, _ = gap
            if self.expandable:
                page = _page_bytes(pool)
                inside = range(_round_up(address, page), address + size - page + 1, page)
                pages = self._pages.intersection(inside)
                self._pages -= pages
                self.reserved.current -= page * len(pages)
            else:
                self._gaps[pool].remove(gap)
                del self._gap_from[address], self._gap_until[address + size]
                self._segments[address].madvise(mmap.MADV_DONTNEED)
                self._unused[size].append(address)
                self.reserved.current -= size

    def _new_segment(self, size: int) -> Gap:
        segment = MEDIUM_SEGMENT if SMALL_BYTES < size < MEDIUM_BYTES else _round_up(size, SMALL_SEGMENT)
        self._reserve(size, lambda: segment)
        return segment, self._unused[segment].pop() if self._unused[segment] else self._map(segment), UNUSED

    def _reserve(self, size: int, lacking_bytes: Callable[[], int]) -> None:
        """Reserve what is lacking for a block of ``size`` bytes. Raises MemoryError."""
        if self.reserved.current + lacking_bytes() > self.limit_bytes:
            self.retries += 1
            self.empty_cache()
            if self.reserved.current + lacking_bytes() > self.limit_bytes:
                raise self._out_of_memory(size)
        self.reserved.add(lacking_bytes())
        self.peak_reserved_bytes = max(self.peak_reserved_bytes, self.reserved.current)
        self.kept_bytes = max(self.kept_bytes, self.reserved.current)

    def _map(self, size: int) -> int:
        """Map ``size`` bytes of host memory and return the address. Pages take no RAM until written."""
        pages = mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | MAP_NORESERVE)
        address = ctypes.addressof(ctypes.c_char.from_buffer(pages))
        self._segments[address] = pages
        return address

    def _add_expandable_segment(self, size: int, pool: Pool) -> None:
        """Add an expandable segment to ``pool`` as its largest free block, which best fit chooses last."""
        page = _page_bytes(pool)
        segment = _round_up(max(size, min(2 * self.limit_bytes, MAX_EXPANDABLE_BYTES)), page)
        self._add_gap(self._gaps[pool], segment, _round_up(self._map(segment + page), page), UNUSED)

    def _reserve_pages(self, address: int, size: int, pool: Pool) -> None:
        """Reserve the pages under the first ``size`` bytes of a gap. Raises MemoryError."""
        page = _page_bytes(pool)
        pages = range(address // page * page, address + size, page)
        if not self._pages.issuperset(pages) or self.reserved.current > self.limit_bytes:
            self._reserve(size, lambda: page * len(set(pages) - self._pages))
            self._pages.update(pages)

    def _out_of_memory(self, size: int) -> MemoryError:
        self.failures += 1
        self.refused_bytes = self.allocated.current + size
        cached = self.reserved.current - self.allocated.current
        return MemoryError(
            f"Tried to allocate {format_bytes(size)}. Of {format_bytes(self.limit_bytes)}, "
            f"{format_bytes(self.allocated.current)} are allocated and {format_bytes(cached)} more reserved."
        )


def _page_bytes(pool: Pool) -> int:
    return SMALL_SEGMENT if pool[2] else MEDIUM_SEGMENT


def _round_up(size: int, unit: int) -> int:
    return -(-size // unit) * unit

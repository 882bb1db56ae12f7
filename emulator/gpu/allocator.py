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

import msgspec

from .models import GIB, MIB, format_bytes
from .races import History
from .streams import Clock, Stream

if TYPE_CHECKING:
    import torch

ALIGNMENT = 512
SMALL_BYTES, MEDIUM_BYTES = MIB, 10 * MIB
SMALL_SEGMENT, MEDIUM_SEGMENT = 2 * MIB, 20 * MIB
MAX_EXPANDABLE_BYTES = 256 * GIB  # of one segment, so that a process does not run out of addresses
MAP_NORESERVE = 0x4000
Pool: TypeAlias = tuple[Stream, int, bool]  # stream, pool of a CUDA graph or 0, for small blocks


class Use(msgspec.Struct, gc=False):
    """Holds an allocation's size and purpose. It is kept after the free, for the report on peak memory."""

    size: int
    purpose: str


class Span(NamedTuple):
    """The addresses of one tensor in a block without values. Its first ``stored_bytes`` do hold data."""

    start: int
    end: int
    dtype: torch.dtype
    stored_bytes: int


class Block(msgspec.Struct, eq=False, gc=False):
    """Describes one part of a segment of GPU memory, which is either free or holds one allocation.

    requested:   bytes that were asked for; 0 while it is free
    has_values:  whether it holds data, or only counts as used memory; None until its first kernel
    constant:    the value that comparisons assume for every element, if the block holds no data
    invented:    it holds placeholders from a skipped operation, so bad values are not the program's fault
    dtype:       that of its first kernel
    spans:       cover it in order, if it has tracked elements (``tracking.py``)
    missed_writes: the skipped writes that neither its values nor its tracked elements reflect
    """

    address: int
    size: int
    pool: Pool
    history: History = msgspec.field(default_factory=History)
    previous: Block | None = None
    next: Block | None = None
    requested: int = 0
    has_values: bool | None = None
    constant: float | None = None
    written: bool = False
    invented: bool = False
    recorded_streams: tuple[Stream, ...] = ()
    dtype: torch.dtype | None = None
    spans: list[Span] = []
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
        self.uses: dict[int, Use] = {}  # by address
        self._at_peak: list[Use] | None = None  # None while nothing has been freed since the peak
        self._free: defaultdict[Pool, list[tuple[int, int, Block]]] = defaultdict(list)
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
        free = self._free[pool]
        index = bisect_left(free, (size,))
        if self.expandable:
            if index == len(free):
                self._add_expandable_segment(size, pool)
            self._reserve_pages(free[index][2], size)
        block = free.pop(index)[2] if index < len(free) else self._new_segment(size, pool)
        # As in torch, a large block keeps a remainder that only the pool of small blocks could use.
        kept_bytes = 0 if size <= SMALL_BYTES or self.expandable else SMALL_BYTES
        if block.size - size > kept_bytes:
            self._split(block, size)
        block.requested = requested
        block.has_values = block.constant = block.dtype = None
        block.written = block.invented = False
        block.spans, block.missed_writes = [], 0
        allocated.add(block.size)
        self.requested.add(requested)
        self.count.add(1)
        self.uses[block.address] = Use(block.size, purpose)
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
            self._at_peak = list(self.uses.values())
        del self.uses[block.address]
        self.allocated.current -= block.size
        self.requested.current -= block.requested
        self.count.current -= 1
        block.history.free(block.address, block.address + block.requested, awaited)
        block.requested, block.recorded_streams = 0, ()
        free = self._free[block.pool]
        if (other := block.previous) is not None and not other.requested:
            del free[bisect_left(free, (other.size, other.address))]
            block = _merge(other, block)
        if (other := block.next) is not None and not other.requested:
            del free[bisect_left(free, (other.size, other.address))]
            block = _merge(block, other)
        insort(free, (block.size, block.address, block))

    def peak_by_purpose(self) -> dict[str, int]:
        """Return the peak memory in bytes, broken down by purpose (such as parameters), largest first."""
        sizes = Counter[str]()
        for use in self._at_peak or self.uses.values():
            sizes[use.purpose] += use.size
        return dict(sizes.most_common())

    def empty_cache(self) -> None:
        """Release free segments, or the free pages of expandable segments. CUDA graphs keep their memory."""
        blocks = [block for pool, free in self._free.items() if not pool[1] for *_, block in free]
        if self.expandable:
            self._release_pages(blocks)
            return
        whole = [block for block in blocks if block.previous is None and block.next is None]
        if whole:
            self._synchronize()
        for block in whole:
            self._free[block.pool].remove((block.size, block.address, block))
            self._segments[block.address].madvise(mmap.MADV_DONTNEED)
            self._unused[block.size].append(block.address)
            self.reserved.current -= block.size

    def _new_segment(self, size: int, pool: Pool) -> Block:
        segment = MEDIUM_SEGMENT if SMALL_BYTES < size < MEDIUM_BYTES else _round_up(size, SMALL_SEGMENT)
        if self.reserved.current + segment > self.limit_bytes:
            self.retries += 1
            self.empty_cache()
            if self.reserved.current + segment > self.limit_bytes:
                raise self._out_of_memory(size)
        self._reserve(segment)
        if self._unused[segment]:
            return Block(self._unused[segment].pop(), segment, pool)
        return Block(self._map(segment), segment, pool)

    def _reserve(self, size: int) -> None:
        self.reserved.add(size)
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
        address = _round_up(self._map(segment + page), page)
        self._free[pool].append((segment, address, Block(address, segment, pool)))

    def _reserve_pages(self, block: Block, size: int) -> None:
        """Reserve the pages under the first ``size`` bytes of a free block. Raises MemoryError."""
        page = _page_bytes(block.pool)
        pages = range(block.address // page * page, block.address + size, page)
        if self._pages.issuperset(pages) and self.reserved.current <= self.limit_bytes:
            return
        needed = set(pages)
        if self.reserved.current + page * len(needed - self._pages) > self.limit_bytes:
            self.retries += 1
            self.empty_cache()
        new_bytes = page * len(needed - self._pages)
        if self.reserved.current + new_bytes > self.limit_bytes:
            raise self._out_of_memory(size)
        self._reserve(new_bytes)
        self._pages |= needed

    def _release_pages(self, blocks: list[Block]) -> None:
        self._synchronize()
        for block in blocks:
            page = _page_bytes(block.pool)
            inside = range(_round_up(block.address, page), block.address + block.size - page + 1, page)
            released = self._pages.intersection(inside)
            self._pages -= released
            self.reserved.current -= page * len(released)

    def _split(self, block: Block, size: int) -> None:
        history = History(block.history.freed.copy())
        rest = Block(block.address + size, block.size - size, block.pool, history, block, block.next)
        if block.next is not None:
            block.next.previous = rest
        block.size, block.next = size, rest
        insort(self._free[block.pool], (rest.size, rest.address, rest))

    def _out_of_memory(self, size: int) -> MemoryError:
        self.failures += 1
        self.refused_bytes = self.allocated.current + size
        cached = self.reserved.current - self.allocated.current
        return MemoryError(
            f"Tried to allocate {format_bytes(size)}. Of {format_bytes(self.limit_bytes)}, "
            f"{format_bytes(self.allocated.current)} are allocated and {format_bytes(cached)} more reserved."
        )


def _merge(left: Block, right: Block) -> Block:
    left.size, left.next = left.size + right.size, right.next
    left.history.inherit(right.history)
    if right.next is not None:
        right.next.previous = left
    return left


def _page_bytes(pool: Pool) -> int:
    return SMALL_SEGMENT if pool[2] else MEDIUM_SEGMENT


def _round_up(size: int, unit: int) -> int:
    return -(-size // unit) * unit

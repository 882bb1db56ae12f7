"""Holds and sums the gradient buffers of the ring all-reduce on CPUs (design 3.4, driver/README.md).

No chunk is copied. The first ring step sends directly from the gradient buffer. Later chunks are received
into the result buffer, and are summed and forwarded from there. A fully reduced chunk overwrites its own
partial sum. That is safe because the next rank has consumed the partial sum, and discards it if it is resent.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import zip_longest
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.geometry import ALIGNMENT, Geometry
from ftruntime.protocol.layout import Spot, layout
from ftruntime.system.memory import Bytes, Pool

Add = Callable[[Bytes, Bytes, Bytes], None]  # (received, own, where to): in the type of the gradients
NORM_ELEMENTS: Final = 1 << 20  # summed at once; replicas of all releases must round alike
# So many squares stay in a core's cache. Older versions of NumPy may add them up in another order.
CACHED_SQUARES: Final = 1 << 16 if np.lib.NumpyVersion(np.__version__) >= "2.4.0" else NORM_ELEMENTS
ITEM: Final = {"float32": 4, "float64": 8, "bfloat16": 2, "float16": 2}
_Squares = dict[tuple[int, int], list[float]]  # the addends of a block's norm, by its address and size
_known_squares = ContextVar[_Squares | None]("known_squares", default=None)


def adder(dtype: str) -> Add:
    """Return a function that sums two chunks of ``dtype``. Raises ConfigError for an unsupported type."""
    if dtype == "bfloat16":
        return _bfloat16_adder()
    if dtype not in ITEM:
        raise ConfigError(f"gradients of {dtype} cannot be summed; choose one of {', '.join(ITEM)}")
    kind = np.dtype(dtype)

    def add(received: Bytes, own: Bytes, out: Bytes) -> None:
        np.add(received.view(kind), own.view(kind), out=out.view(kind))

    return add


def _bfloat16_adder() -> Add:
    import torch  # a job with bfloat16 gradients has torch already

    def add(received: Bytes, own: Bytes, out: Bytes) -> None:
        if not len(out):
            return  # torch cannot view an empty byte tensor as a wider type
        one, other, total = (torch.from_numpy(x).view(torch.bfloat16) for x in (received, own, out))
        torch.add(one, other, out=total)

    return add


def follows(spot: Spot, before: Spot) -> bool:
    """Whether two chunks are neighbours in memory and in the same ring step, so that they can be treated as
    one."""
    return before.end == spot.start < spot.end and before.step == spot.step and before.bucket == spot.bucket


class RingBytes:
    """Holds one ring member's input and output buffers for the all-reduce of one round.

    grads:  this member's gradient for each bucket, or None to send zeros with ``item`` bytes per element
    sums:   the result, complete once all received chunks are processed; in a ring of one it is ``grads``
    """

    learned = False

    def __init__(
        self,
        pool: Pool,
        geometry: Geometry,
        index: int,
        grads: Sequence[Bytes] | None,
        add: Add,
        item: int = 4,
    ) -> None:
        self._add = add
        self._sums_at = geometry.members - 2  # the ring step at which a chunk becomes a sum
        self._table = layout(geometry, index)
        self.grads = [_zeros(pool, size, item) for size in geometry.buckets] if grads is None else list(grads)
        self.sums = self.grads if geometry.members == 1 else list(map(pool.take, geometry.buckets))
        self._squares: _Squares = {}

    def measure_ahead(self, buckets: int, dtype: str) -> None:
        """Compute what the norm needs of the first ``buckets``, whose sums must be complete."""
        for block in self.sums[len(self._squares) : buckets]:
            self._squares[_span_of(block)] = list(_squares_of(block, dtype))

    @contextmanager
    def measuring(self) -> Iterator[None]:
        """Let ``square_norm`` use those results, whichever of the sums a trainee passes to it."""
        before = _known_squares.set(self._squares)
        try:
            yield
        finally:
            _known_squares.reset(before)

    def sent(self, number: int) -> tuple[Bytes, Spot]:
        """Return the buffer that holds outgoing chunk ``number``, and the chunk's location in that buffer."""
        spot = self._table.sent[number]
        return (self.sums if spot.step else self.grads)[spot.bucket], spot

    def joined_landing(self, number: int, count: int) -> Bytes | None:
        """Return one receive buffer for ``count`` chunks starting at ``number``, or None if they are not
        adjacent in memory."""
        spots = self._table.received[number : number + count]
        if len(spots) < count or not all(map(follows, spots[1:], spots)):
            return None
        return self.sums[spots[0].bucket][spots[0].start : spots[-1].end]

    def take_all(self, number: int, count: int) -> None:
        """Add this member's gradient in place to ``count`` received chunks starting at ``number``. Chunks
        that are already fully reduced are skipped."""
        spots = self._table.received[number : number + count]
        start = spots[0].start
        for spot, after in zip_longest(spots, spots[1:]):
            if after is not None and follows(after, spot):
                continue
            if spot.step <= self._sums_at and start < spot.end:
                here = self.sums[spot.bucket][start : spot.end]
                self._add(here, self.grads[spot.bucket][start : spot.end], here)
            start = 0 if after is None else after.start

    def _sum(self, spot: Spot) -> Bytes:
        return self.sums[spot.bucket][spot.start : spot.end]

    def finished(self, index: int) -> Bytes:
        """Return fully reduced chunk ``index``, counted in the order in which this member completes
        chunks."""
        return self._sum(self._table.finished[index])


class HeldBytes:
    """Holds the sums of one round that a catching-up replica receives from ring member ``index``."""

    learned = True

    def __init__(self, pool: Pool, geometry: Geometry, index: int) -> None:
        self._table = layout(geometry, index)
        self.sums = list(map(pool.take, geometry.buckets))

    def landing(self, index: int) -> Bytes:
        """Return the memory into which finished chunk ``index`` is received."""
        spot = self._table.finished[index]
        return self.sums[spot.bucket][spot.start : spot.end]


def whole_units(size: int) -> int:
    """Round ``size`` up to the 16-byte units that an external all-reduce moves."""
    return -(-size // ALIGNMENT) * ALIGNMENT


def _zeros(pool: Pool, size: int, item: int) -> Bytes:
    """Return a block of negative zeros. Adding them changes no bit, whereas +0 would turn -0 into +0."""
    block = pool.take(size)
    block.fill(0)
    block[item - 1 :: item] = 0x80
    return block


def square_norm(sums: Sequence[Bytes], dtype: str) -> float:
    """Return the squared norm of all buckets, summed in float64 and in a fixed order, so that equal bytes
    give equal bits."""
    total = 0.0
    known = _known_squares.get() or {}
    for block in sums:
        for square in (known and known.get(_span_of(block))) or _squares_of(block, dtype):
            total += square
    return total


def _squares_of(block: Bytes, dtype: str) -> Iterator[float]:
    values = as_floats(block, dtype)
    squares = np.empty(min(len(values), CACHED_SQUARES), np.float64)
    for start in range(0, len(values), NORM_ELEMENTS):
        yield _sum_of_squares(values[start : start + NORM_ELEMENTS], squares)


def _sum_of_squares(values: npt.NDArray[Any], squares: npt.NDArray[np.float64]) -> float:
    """Halve ``values`` until they fit into ``squares``. NumPy's pairwise sum halves at the same places, so
    the result has the bits of one sum over all squares."""
    if len(values) > len(squares):
        half = len(values) // 16 * 8
        return _sum_of_squares(values[:half], squares) + _sum_of_squares(values[half:], squares)
    part = squares[: len(values)]
    part[:] = values
    return float(np.add.reduce(np.square(part, out=part)))


def _span_of(block: Bytes) -> tuple[int, int]:
    return block.ctypes.data, block.nbytes


def as_floats(block: Bytes, dtype: str) -> npt.NDArray[Any]:
    """View a block of bytes as floating-point numbers. Only bfloat16 is copied."""
    if dtype == "bfloat16":
        return (block.view(np.uint16).astype(np.uint32) << 16).view(np.float32)
    return block.view(np.dtype(dtype))

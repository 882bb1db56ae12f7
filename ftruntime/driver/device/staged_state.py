"""Collects the pieces (*ranges*) of a state that this rank is fetching, without copying them.

If a donor is slow, a second one may send the same range at the same time. Each transfer therefore has its own
receive buffer, so that late bytes cannot overwrite a range whose checksum was already verified (!).
"""

import weakref
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from ftruntime.protocol.config import CatchUp
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.memory import Bytes, Pool
from ftruntime.wire.connection import QUEUED


def bounds(size: int, ranges: int, index: int) -> slice:
    """Return where range ``index`` lies in a state of ``size`` bytes. The last ranges may be shorter, or
    empty."""
    length = -(-size // ranges)
    return slice(min(size, index * length), min(size, (index + 1) * length))


def check_ranges(size: int, c: CatchUp) -> None:
    """Raise ConfigError if the ranges of a state of ``size`` bytes could overflow a donor's send queue. The
    ``c.outstanding`` ranges that are requested at once may fill at most half of that queue.
    """
    needed = -(-size * c.outstanding // (QUEUED // 2))
    if c.ranges < needed:
        raise ConfigError(
            f"catch_up.ranges is {c.ranges}: {c.outstanding} ranges of a state of {size >> 20} MiB are too "
            f"much for a connection, make it {needed} at least"
        )


class RangeMemory:
    """Allocates receive buffers for a state of ``size`` bytes that is fetched in ``ranges`` pieces.

    The first transfer of each piece gets a slice of the buffer preallocated for snapshots, unless a
    checkpoint is using it. That avoids page faults, pinning and extra memory. Any other transfer gets a new
    buffer, which is not pinned if the pool ``pins``: that CUDA call could block the rank's heartbeats. The
    preallocated buffer returns to the pool when its last slice is freed.
    """

    def __init__(self, pool: Pool, size: int, ranges: int, pins: bool = False) -> None:
        self._pool = pool
        self._pins = pins
        self._size = size
        self._ranges = ranges
        self._block: Callable[[], Bytes | None] = lambda: None
        self._unused: set[int] = set()

    def take(self, index: int, size: int) -> Bytes:
        """Allocate ``size`` bytes for one transfer of range ``index``. Raises MemoryError."""
        block = self._block()
        if block is None and (block := self._pool.take_free(self._size)) is not None:
            self._block = weakref.ref(block)
            self._unused = set(range(self._ranges))
        where = bounds(self._size, self._ranges, index)
        if block is None or index not in self._unused or size != where.stop - where.start:
            return (Pool() if self._pins else self._pool).take(size)
        self._unused.remove(index)
        return block[where]


class StagedState:
    """Collects the pieces of a state of ``size`` bytes that is fetched in ``ranges`` pieces."""

    def __init__(self, size: int, ranges: int) -> None:
        self._size = size
        self._ranges = ranges
        self._parts: dict[int, Bytes] = {}

    def keep(self, index: int, data: memoryview | Bytes) -> None:
        """Store range ``index``. ``data`` must not be written any more."""
        where = bounds(self._size, self._ranges, index)
        assert len(data) == where.stop - where.start, f"range {index} has {len(data)} bytes"
        self._parts[index] = np.frombuffer(data, np.uint8)

    def keep_all(self, state: Bytes) -> None:
        for index in range(self._ranges):
            self.keep(index, state[bounds(self._size, self._ranges, index)])

    @property
    def whole(self) -> bool:
        return len(self._parts) == self._ranges

    def copy_into(self, views: Sequence[Any], load: Callable[[Sequence[Any], Bytes], None]) -> None:
        """Copy the state into ``views``, one after the other, with ``ComputeMemory.load``."""
        assert self.whole, "a state is installed when all of its ranges are staged"
        rest = iter(views)
        view = memoryview(b"")
        for index in range(self._ranges):
            part = self._parts[index]
            while len(part):
                while not len(view):
                    view = next(rest)
                count = min(len(view), len(part))
                load([view[:count]], part[:count])
                view = view[count:]
                part = part[count:]

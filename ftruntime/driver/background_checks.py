"""Checks that run in parallel with training: state checksums, and whether gradients are finite.

They have their own threads, so they do not delay the training thread, a vote's norm or a donor's snapshot
(design 3.10, 3.11).
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final

import numpy as np
import xxhash

from ftruntime.memory import Bytes

from .ring_bytes import as_floats

HASHED_BYTES: Final = 8 << 20  # in one call; beside busy Python code each call waits 5 ms for the GIL
PIECE: Final = 1 << 20  # bytes that a processor's cache holds
ROWS: Final = 256  # of a piece, in the earlier checksum of ranges


class BackgroundChecks:
    """One thread. ``failed`` is called with each completed future, to check it for an error."""

    def __init__(self, failed: Callable[[Future[Any]], None]) -> None:
        self._failed = failed
        self._threads = ThreadPoolExecutor(1, "ft-look")

    def __call__(self, act: Callable[[], None]) -> Future[Any]:
        """Run ``act`` in the background."""
        future = self._threads.submit(act)
        future.add_done_callback(self._failed)
        return future

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)


def checksums(parts: Iterable[Bytes]) -> bytes:
    """8 bytes for each part of a state."""
    return b"".join(map(range_check, parts))


def range_check(part: Bytes, before_block: Callable[[], object] = lambda: None) -> bytes:
    """The checksum that is sent with a range of a state. ``before_block`` may wait."""
    digest = xxhash.xxh3_64()
    for start in range(0, len(part), HASHED_BYTES):
        before_block()
        digest.update(part[start : start + HASHED_BYTES].data)
    return digest.digest()


def range_matches(part: Bytes, check: object) -> bool:
    """Donors of earlier releases send an integer, and upgraded replicas fetch from them."""
    return check == (_earlier_range_check(part) if isinstance(check, int) else range_check(part))


def _earlier_range_check(part: Bytes) -> int:
    """A CRC of the row and column sums of each piece."""
    whole = len(part) // PIECE * PIECE
    check = zlib.crc32(part[whole:].data)
    for piece in part[:whole].view(np.uint64).reshape(-1, ROWS, PIECE // 8 // ROWS):
        for axis in (0, 1):
            check = zlib.crc32(np.add.reduce(piece, axis=axis), check)
    return check


def finite(block: Bytes, dtype: str) -> bool:
    """Whether a gradient has no infinity or NaN. Reads it twice; only bfloat16 is copied."""
    values = as_floats(block, dtype)
    return not len(values) or (math.isfinite(values.min()) and math.isfinite(values.max()))

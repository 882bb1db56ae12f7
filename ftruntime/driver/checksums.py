"""Checksums of states and gradients, and the check for infinities and NaNs (design 3.10, 3.11)."""

import math
from collections.abc import Callable, Iterable
from typing import Final

import xxhash

from ftruntime.system.memory import Bytes

from .ring_bytes import as_floats

HASHED_BYTES: Final = 8 << 20  # in one call; beside busy Python code each call waits 5 ms for the GIL


def streamed_check(pieces: Iterable[Bytes]) -> bytes:
    """Return the 8-byte checksum of the concatenation of ``pieces``, which ``range_check`` would give too."""
    digest = xxhash.xxh3_64()
    for piece in pieces:
        digest.update(piece.data)
    return digest.digest()


def range_check(part: Bytes, before_block: Callable[[], object] = lambda: None) -> bytes:
    """Return the checksum that a donor sends with ``part``, one piece of the state that a catcher fetches.
    ``before_block`` is called before each block is hashed, and may wait."""
    digest = xxhash.xxh3_64()
    for start in range(0, len(part), HASHED_BYTES):
        before_block()
        digest.update(part[start : start + HASHED_BYTES].data)
    return digest.digest()


def finite(block: Bytes, dtype: str) -> bool:
    """Whether the gradient ``block`` has no infinity or NaN. It is read twice; only bfloat16 is copied."""
    values = as_floats(block, dtype)
    return not len(values) or (math.isfinite(values.min()) and math.isfinite(values.max()))

"""Reference implementation of the kernel's chunk checksum, which tests compare with.

Each word is mixed with its index, and the results are summed in 32 bits. Mixing is one-to-one for a given
index, so a single changed word always changes the sum, and swapped words nearly always do. The partial sums
of thread blocks add up. It detects accidental damage, not attacks.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import numpy.typing as npt

MIX_INDEX: Final = 0x9E3779B1
MIX_WORD: Final = 0x85EBCA6B
WIDE: Final = {2: np.uint16, 4: np.uint32}


def checksum(data: npt.NDArray[Any] | memoryview, item: int) -> int:
    """Return the checksum of a chunk whose elements have ``item`` bytes (2 or 4)."""
    words = np.frombuffer(data, WIDE[item]).astype(np.uint32)
    places = np.arange(len(words), dtype=np.uint32) * np.uint32(MIX_INDEX)
    mixed = (words ^ places) * np.uint32(MIX_WORD)
    mixed ^= mixed >> np.uint32(15)
    return int(mixed.sum(dtype=np.uint64)) & 0xFFFFFFFF

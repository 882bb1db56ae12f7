"""A 64-bit hash function and its inverse, for emulated GPUs that represent their state as an integer.

``mix`` is the finalizer of splitmix64, a bijection on 0 .. 2**64-1. So different states never collide, and a
state can be recovered from its hash.
"""

from typing import Final

MASK: Final = (1 << 64) - 1
GOLDEN: Final = 0x9E3779B97F4A7C15
ODD: Final = 0xD1B54A32D192ED03
_FIRST: Final = 0xBF58476D1CE4E5B9
_SECOND: Final = 0x94D049BB133111EB
_FIRST_INVERSE = pow(_FIRST, -1, 1 << 64)
_SECOND_INVERSE = pow(_SECOND, -1, 1 << 64)


def mix(x: int) -> int:
    x &= MASK
    x = (x ^ x >> 30) * _FIRST & MASK
    x = (x ^ x >> 27) * _SECOND & MASK
    return x ^ x >> 31


def unmix(x: int) -> int:
    """The y with mix(y) == x."""
    x = _unshift(x, 31) * _SECOND_INVERSE & MASK
    x = _unshift(x, 27) * _FIRST_INVERSE & MASK
    return _unshift(x, 30)


def _unshift(x: int, bits: int) -> int:
    """The y with y ^ y >> bits == x."""
    return x ^ x >> bits ^ x >> 2 * bits

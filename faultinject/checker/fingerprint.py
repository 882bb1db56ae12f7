"""Reimplements the arithmetic of the emulator's ``fingerprint`` devices, to check them independently.

A shard is one 64-bit number and so is a bucket of gradients; sums are exact, so that every
invariant is checked bit for bit. All arithmetic is modulo 2**64. Source: the event log's schema.
"""

import struct
from collections.abc import Iterable, Sequence
from functools import lru_cache

MASK = 0xFFFF_FFFF_FFFF_FFFF
GOLDEN = 0x9E37_79B9_7F4A_7C15
BUCKET = 0xD1B5_4A32_D192_ED03
MUL_1 = 0xBF58_476D_1CE4_E5B9
MUL_2 = 0x94D0_49BB_1331_11EB


def mix(x: int) -> int:
    """Hash a 64-bit integer, so that similar inputs give unrelated outputs."""
    x &= MASK
    x ^= x >> 30
    x = x * MUL_1 & MASK
    x ^= x >> 27
    x = x * MUL_2 & MASK
    return x ^ x >> 31


def initial(seed: int, position: int) -> int:
    """Digest of the shard at ``position`` before the first step."""
    return mix(seed * GOLDEN + position + 1)


def gradients(state: int, corpus: int, position: int, buckets: int) -> list[int]:
    """Return the gradient that a rank must compute from its state and samples, as one integer per bucket."""
    seed = corpus + position * GOLDEN + 1
    return [mix(state ^ mix(seed + bucket * BUCKET)) for bucket in range(buckets)]


def all_gradients(
    states: Sequence[int], corpora: Sequence[int], positions: Sequence[int], bucket: int
) -> int | None:
    """Compute one bucket of ``gradients`` for many ranks at once, and return it in the form of ``pack``.
    Return None if an input is not a 64-bit number.

    This runs for every rank in every step, so it is vectorised. The numbers lie 128 bits apart in one long
    integer, so a single multiplication by a constant multiplies them all, and none overflows into the next.
    """
    ones, mask = _lanes(len(states))
    packed = [pack(values) for values in (states, corpora, positions)]
    if None in packed:
        return None
    state, corpus, position = (value or 0 for value in packed)
    seeds = corpus + position * GOLDEN + ones * ((1 + bucket * BUCKET) & MASK) & mask
    return _mix_all(state ^ _mix_all(seeds, mask), mask)


def pack(values: Sequence[int]) -> int | None:
    """Pack ``values`` into one integer, 128 bits apart. Return None if one is not a 64-bit number."""
    spread = [0] * (2 * len(values))
    spread[::2] = values
    try:
        return int.from_bytes(struct.pack(f"<{len(spread)}Q", *spread), "little")
    except struct.error:
        return None


def _mix_all(x: int, mask: int) -> int:
    x = ((x ^ x >> 30) & mask) * MUL_1 & mask
    x = ((x ^ x >> 27) & mask) * MUL_2 & mask
    return (x ^ x >> 31) & mask


@lru_cache(maxsize=4)
def _lanes(n: int) -> tuple[int, int]:
    ones = int.from_bytes((b"\1" + bytes(15)) * n, "little")
    return ones, ones * MASK


def scalar(last_buckets: Iterable[int]) -> float:
    """Return the emulator's stand-in for the gradient norm: the sum over positions of the top 24 bits of the
    last gradient bucket. These are small integers, so the sum is exact in any order."""
    return float(sum(bucket >> 40 for bucket in last_buckets))


def after(
    state: int, reduced: Sequence[int], divisor: int, lr_factor: float, scalars: Sequence[float]
) -> int:
    """Return the 64-bit hash that stands for a shard's state after an emulated optimizer step. ``reduced``
    holds the summed gradients, one integer modulo 2**64 for each bucket."""
    total = divisor * GOLDEN + _bits(lr_factor) + (_bits(scalars[0]) if scalars else 0)
    for bucket, value in enumerate(reduced):
        total += value * (2 * bucket + 1)
    return mix(state ^ mix(total))


def _bits(value: float) -> int:
    return int.from_bytes(struct.pack("<d", value), "little")

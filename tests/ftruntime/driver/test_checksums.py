"""Tests that checksums detect every flipped bit, and that non-finite numbers are found."""

import numpy as np
import pytest

from ftruntime.driver.checksums import finite, range_check

PIECE = 1 << 20


@pytest.mark.parametrize("size", [0, 3, 8, 61])
def test_every_bit_of_a_part_changes_its_checksum(size):
    part = np.random.default_rng(size).integers(0, 256, size, np.uint8)
    before = range_check(part)
    assert len(before) == 8
    for byte in range(size):
        for bit in range(8):
            part[byte] ^= 1 << bit
            assert range_check(part) != before
            part[byte] ^= 1 << bit


def test_two_flips_of_the_same_bit_do_not_cancel():
    words = np.random.default_rng(0).integers(0, 1 << 63, 64, np.uint64)
    for bit in range(64):
        flipped = words.copy()
        flipped[[3, 40]] ^= np.uint64(1 << bit)
        assert range_check(flipped.view(np.uint8)) != range_check(words.view(np.uint8))


def test_a_range_checksum_depends_on_the_words_and_their_order():
    """Of two whole pieces and a rest."""
    chance = np.random.default_rng(1)
    part = chance.integers(0, 256, 2 * PIECE + 37, np.uint8)
    spoilt = [np.roll(part, PIECE), part[:-1], part[:PIECE], part[:0]]
    for byte in (0, 7, PIECE, len(part) - 1, *chance.integers(0, len(part), 20)):
        spoilt.append(part.copy())
        spoilt[-1][byte] ^= 128
    for one, other in (
        (0, 1),
        (0, 512),
        (3, 131_071),
        (5, 131_077),
    ):  # of a row, a column, neither, two pieces
        spoilt.append(part.copy())
        words = spoilt[-1][: 2 * PIECE].view(np.uint64)
        words[[one, other]] = words[[other, one]]
    assert range_check(part) == range_check(part.copy()) not in map(range_check, spoilt)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_a_single_non_finite_number_is_found_at_any_position(dtype):
    bits = {"float32": (np.uint32, 0x7F800000, 0xFFC00000), "bfloat16": (np.uint16, 0x7F80, 0xFFC0)}
    kind, *wrong = bits[dtype]
    for place in (0, 57, 99):
        for value in wrong:
            gradient = np.zeros(100, kind)
            assert finite(gradient.view(np.uint8), dtype)
            gradient[place] = value
            assert not finite(gradient.view(np.uint8), dtype)
    assert finite(np.zeros(0, np.uint8), dtype)

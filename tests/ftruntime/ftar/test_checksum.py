"""Tests which changes of a chunk its checksum must detect."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftruntime.ftar.device.checksum import checksum


@given(st.data())
def test_the_checksum_detects_a_changed_word(data):
    item = data.draw(st.sampled_from([2, 4]))
    chunk = np.frombuffer(data.draw(st.binary(min_size=item, max_size=64)), np.uint8)
    chunk = chunk[: len(chunk) // item * item].copy()
    before = checksum(chunk, item)
    at = data.draw(st.integers(0, len(chunk) - 1))
    chunk[at] ^= data.draw(st.integers(1, 255))
    assert checksum(chunk, item) != before


@pytest.mark.parametrize("item, kind", [(2, np.uint16), (4, np.uint32)])
def test_the_checksum_detects_two_swapped_words(item, kind):
    words = np.arange(1, 200, dtype=kind)
    swapped = words.copy()
    swapped[[3, 150]] = swapped[[150, 3]]
    assert checksum(words.view(np.uint8), item) != checksum(swapped.view(np.uint8), item)


def test_the_checksum_of_an_empty_chunk_is_zero():
    assert checksum(np.zeros(0, np.uint8), 4) == 0

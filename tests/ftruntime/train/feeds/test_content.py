"""The hashes of batches."""

import hashlib

import pytest
import torch

from ftruntime.train.feeds.content import fingerprint, quick_fingerprint

NUMBERS = torch.arange(3 * 500 * 400, dtype=torch.float32)
TENSORS = {
    "flat": NUMBERS,
    "large rows": NUMBERS.view(1, 3, 500, 400),
    "transposed": NUMBERS.view(1500, 400).T,
    "expanded": NUMBERS[:3].view(3, 1, 1).expand(3, 500, 400),
    "scalar": NUMBERS[7],
    "empty": NUMBERS[:0],
}


@pytest.mark.parametrize("name", TENSORS)
def test_a_stored_fingerprint_is_the_blake2b_of_the_elements_in_order(name):
    whole = TENSORS[name].numpy().tobytes() + b"'text',"
    assert fingerprint([TENSORS[name], "text"]) == hashlib.blake2b(whole, digest_size=8).hexdigest()


def test_a_quick_fingerprint_sees_the_last_element_and_not_the_strides():
    given = TENSORS["transposed"]
    changed = given.contiguous()
    assert quick_fingerprint(changed) == quick_fingerprint(given)
    changed[-1, -1] += 1
    assert quick_fingerprint(changed) != quick_fingerprint(given)

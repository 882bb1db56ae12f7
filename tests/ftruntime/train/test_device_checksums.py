"""The checksums by which replicas on GPUs compare their states. The CPU runs the same operators."""

import random

import pytest
import torch

from ftruntime.train.model import device_checksums
from ftruntime.train.model.device_checksums import ROW_WORDS, checksums_of


def weights():
    return torch.randn(20 * ROW_WORDS + 5, generator=torch.Generator().manual_seed(0))


def checksum(tensor):
    return checksums_of([tensor.view(torch.uint8)])


def test_any_flipped_bit_changes_the_checksum_of_its_tensor_alone(monkeypatch):
    monkeypatch.setattr(device_checksums, "PIECE_BYTES", 4 * ROW_WORDS * 8)
    monkeypatch.setattr(device_checksums, "BATCH", 2)
    parts = [weights().view(torch.uint8)[:size] for size in (3, 70_001, None)]
    before, draw = checksums_of(parts), random.Random(0)
    for number, part in enumerate(parts):
        for place in (0, -1, *draw.choices(range(len(part)), k=30)):
            bit = 1 << draw.randrange(8)
            part[place] ^= bit
            after = checksums_of(parts)
            part[place] ^= bit
            assert {at // 8 for at in range(24) if before[at] != after[at]} == {number}


CHANGES = {
    "all signs": lambda values: values[:-5].neg_(),
    "a swap in a row": lambda values: values[:2].copy_(values[:2].flip(0)),
    "a swap in a column": lambda values: values[:-5:ROW_WORDS].copy_(values[:-5:ROW_WORDS].flip(0)),
    "opposite roundings": lambda values: values.view(torch.int32)[:2].add_(torch.tensor([1, -1])),
}


@pytest.mark.parametrize("change", CHANGES)
def test_changes_that_cancel_in_one_sum_are_found(change):
    changed = weights()
    CHANGES[change](changed)
    assert checksum(changed) != checksum(weights())


def test_a_checksum_does_not_depend_on_the_alignment():
    shifted = torch.cat([torch.zeros(1, dtype=torch.uint8), weights().view(torch.uint8)])
    assert checksum(shifted[1:]) == checksum(shifted[1:].clone()) == checksum(weights())


def test_the_host_gets_under_a_five_hundredth_of_a_tensor_of_16_mib():
    part = torch.zeros(16 << 20, dtype=torch.uint8)
    assert len(device_checksums.sums_of(part)) < len(part) / 500

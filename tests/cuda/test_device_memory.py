"""Copies, norms and checksums on one GPU that computes: ``pytest tests/cuda -k one_gpu``."""

import pytest
import torch

from ftruntime.driver.compute_memory import OnHost
from ftruntime.train.model.accelerator import as_tensor, place_of
from ftruntime.train.model.device_checksums import ROW_WORDS, checksums_of


def test_a_state_on_a_gpu_is_copied_to_pinned_memory_and_back(gpu):
    place = place_of(gpu)
    parts = [torch.arange(6, dtype=torch.uint8, device=gpu), memoryview(bytearray(b"extras"))]
    state = place.pool.take(12)
    for part, into in zip(parts, (state[:6], state[6:]), strict=True):
        place.save(part, into, place.mark())
        as_tensor(part).zero_()
    place.load(parts, state)
    assert [place.fetch(part).tolist() for part in parts] == [list(range(6)), list(b"extras")]


def test_a_norm_on_a_gpu_equals_that_on_the_host(gpu):
    block = torch.arange(1000, dtype=torch.float32).view(torch.uint8)
    on_host = OnHost().norm([block.numpy()], "float32")
    assert place_of(gpu).norm([block.to(gpu)], "float32") == pytest.approx(on_host)


def test_a_checksum_on_a_gpu_equals_that_on_the_host_at_any_alignment(gpu):
    block = torch.randn(20 * ROW_WORDS + 5, generator=torch.Generator().manual_seed(0)).view(torch.uint8)
    shifted = torch.cat([block[:1], block]).to(gpu)[1:]
    assert checksums_of([shifted]) == checksums_of([shifted.clone()]) == checksums_of([block])

"""A corruption flips as many bits as its fault names."""

from types import SimpleNamespace

import pytest
import torch

from emulator.virtual.devices.fingerprint import adjacent_bits
from faultinject.live.effects import FLIPPED_BIT, bytes_to_spoil
from faultinject.live.injector import Written


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(("written", "bits"), [({}, 1), ({"bits": 2}, 2), ({"bits": 5}, 5)])
def test_a_real_process_flips_the_bits_of_its_fault(dtype, written, bits):
    model = torch.nn.Linear(2, 2, dtype=dtype)
    before = model.weight.detach().clone()
    faults = {"corrupt_parameter": Written(kind="corrupt_parameter", **written)}
    injector = SimpleNamespace(take=lambda kind, acts: faults.get(kind), acted=lambda fault: None)
    trainee = SimpleNamespace(model=model, optimizers=SimpleNamespace(all=[]))
    for byte in bytes_to_spoil(injector, trainee):
        byte.bitwise_xor_(FLIPPED_BIT)
    flipped = before.view(torch.uint8) ^ model.weight.detach().view(torch.uint8)
    assert sum(byte.bit_count() for byte in flipped.flatten().tolist()) == bits


@pytest.mark.parametrize("highest", [0, 17, 63, 70])
def test_an_emulated_flip_stays_in_its_word(highest):
    mask = adjacent_bits(highest, 16, 64)
    assert mask.bit_count() == 16 and mask < 2**64 and mask >> highest % 64 & 1

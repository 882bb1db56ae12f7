"""Tests the emulated device with real tensors, alone and in a ring."""

import math

import pytest
import torch

from emulator.virtual.devices.tensor import TensorDevice
from ftruntime.protocol.geometry import geometry
from tests.tools.device_suite.ring import run_ring, run_tap

from .devices import BUCKETS, RANGES, corpus, shared

ROOT = "0" * 32


@pytest.fixture
def make():
    def device(replica=0, seed=7):
        return TensorDevice(replica, 3, shared(seed=seed), ROOT)

    return device


def _params(device):
    return device.snapshot()[1:].chunk(3)[0].clone()


def _step(devices, round=1, learner=None, tokens=None):
    """One committed round of ``devices`` and, by tap, of ``learner``; returns the reduced buckets."""
    shape = geometry(BUCKETS, len(devices), 16, 2)
    for number, device in enumerate(devices):
        device.launch(RANGES, corpus(tokens or b"abc" * (number + 1)), False, 0.0)
        device.computed()
    run_ring([d.exchange(round, shape, i, True) for i, d in enumerate(devices)], shape)
    if learner is not None:
        run_tap(devices[-1].buffer(round), learner.hold(round, shape, len(devices) - 1), shape)
    everyone = [*devices, learner] if learner else devices
    reduced = [d.reduced_for_log(round) for d in everyone]
    grads = [d.grads_for_log() for d in devices]
    scalars = devices[0].measure(round)
    for device in everyone:
        device.apply(round, f"after {round}", len(devices), 1.0, scalars, 0.0)
    return grads, reduced


@pytest.mark.parametrize("members", [1, 2, 3])
def test_all_members_and_learners_get_the_same_bits(make, members):
    devices, learner = [make(r) for r in range(members)], make(9)
    before = learner.digest()
    for round in (1, 2, 3):
        grads, reduced = _step(devices, round, learner)
        assert all(r == reduced[0] for r in reduced)
        for bucket in range(len(BUCKETS)):
            columns = zip(*(g[bucket] for g in grads), strict=True)
            assert reduced[0][bucket] == pytest.approx([math.fsum(c) for c in columns], rel=1e-5)
        assert len({d.digest() for d in (*devices, learner)}) == 1
    assert before != learner.digest()


def test_the_devices_adamw_matches_torchs(make):
    device = make()
    params = _params(device)
    mine = torch.optim.AdamW([params], lr=0.01, weight_decay=0.01)
    for round in (1, 2, 3):
        _, reduced = _step([device], round)
        params.grad = torch.cat([torch.tensor(b, dtype=torch.float64) for b in reduced[0]])
        mine.step()
    assert torch.equal(_params(device), params)


def test_training_on_the_tensor_device_lowers_the_loss(make, monkeypatch):
    monkeypatch.setattr("emulator.virtual.devices.tensor.LEARNING_RATE", 0.05)
    monkeypatch.setattr("emulator.virtual.devices.tensor.WEIGHT_DECAY", 0.0)
    device = make()

    def loss():
        device.launch(RANGES, corpus(b"aab"), False, 0.0)
        device.computed()
        return sum(x * x for bucket in device.grads_for_log() for x in bucket)

    start = loss()
    for round in range(1, 60):
        _step([device], round, tokens=b"aab")
    assert loss() < start / 100


def test_a_tensor_state_is_transferred_in_ranges(make):
    donor, catcher = make(0), make(1, seed=8)
    old = donor.digest()
    donor.freeze(ROOT, 0.0)
    _step([donor])
    for index in range(3):
        data = donor.range_data(ROOT, index)
        assert catcher.intact(index, data)
        assert not catcher.intact(index, (data[0] + 1.0, data[1]))
        catcher.stage(ROOT, index, data)
    catcher.install(0, ROOT, 0.0)
    assert catcher.digest() == old != donor.digest()


def test_a_missing_chunk_gives_nan_and_skips_the_update(make):
    device, shape = make(), geometry(BUCKETS, 2, 16, 2)
    other = make(1)
    for each in (device, other):
        each.launch(RANGES, corpus(), False, 0.0)
    rings = [each.exchange(0, shape, index) for index, each in enumerate((device, other))]
    run_ring(rings, shape)
    held = device.hold(1, shape, 0)
    for index in range(1, shape.finished_total):
        held.store(index, rings[0].finished(index))
    scalars = device.measure(1)
    before = device.digest()
    assert math.isnan(scalars[0])
    device.apply(1, "one", 2, 1.0, scalars, 0.0)
    assert device.digest() == before


def test_gradient_faults_change_the_tensor_values(make):
    device = make()
    device.launch(RANGES, corpus(), False, 0.0)
    good = device.grads_for_log()
    device.flip_bit(62)
    device.launch(RANGES, corpus(), False, 0.0)
    spoilt = device.grads_for_log()
    assert spoilt[0][0] != good[0][0] and spoilt[0][1:] == good[0][1:] and spoilt[1] == good[1]
    device.poison()
    assert not device.launch(RANGES, corpus(), False, 0.0).finite
    assert math.isnan(device.grads_for_log()[0][0])

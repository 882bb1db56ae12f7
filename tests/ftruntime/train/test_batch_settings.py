"""Constant batch, stragglers and recomputed gradients under the Trainer."""

import subprocess
import sys

import pytest
import torch

from fthsdp import Sharded, Trainer
from ftruntime.driver import Work
from ftruntime.driver.checksums import range_check
from ftruntime.driver.compute_memory import OnHost
from ftruntime.driver.device.accumulation import Accumulation
from ftruntime.driver.device.duplication import Duplication
from ftruntime.protocol.errors import ConfigError

from .running import ROOT
from .scripts import Centred, loader, loss_of, network
from .test_accelerator import ENVIRONMENT, Samples, device  # noqa: F401


@pytest.mark.slow
def test_a_slow_rank_gets_less_work_and_the_model_equals_an_undisturbed_jobs(tmp_path):
    subprocess.run(
        [sys.executable, "-m", "tests.ftruntime.train.slow_rank", tmp_path], cwd=ROOT, check=True, timeout=400
    )
    output = (tmp_path / "slow" / "output").read_text()
    assert "straggler: rank 1 of replica 1 computes" in output
    assert "corruption" not in output, "recomputed gradients agree, dropout included"
    assert "corruption" not in (tmp_path / "even" / "output").read_text(), "and so do duplicated ones"
    (_, expected), (microbatches, params) = (
        torch.load(tmp_path / run / "1-0.pt") for run in ("even", "slow")
    )
    assert microbatches < 3
    torch.testing.assert_close(params, expected)


def test_on_a_device_parts_add_up_once_and_leave_earlier_parts_unchanged(device):  # noqa: F811
    grads, total, ready = [torch.full((4,), value) for value in (1.0, 2.0, 4.0)], None, []
    for grad in grads:
        total = Accumulation(device, "float32", lambda work, bucket, event: ready.append(bucket), total)
        work = Work("", 0, (), 0, [grad.view(torch.uint8)], total)
        work.ready(0, device.mark())
        work.ready(0, device.mark())
    assert [grad[0].item() for grad in grads] == [1, 3, 7] and len(ready) == 3


def test_on_a_device_recomputing_needs_deterministic_kernels(device, monkeypatch):  # noqa: F811
    for name, value in ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("ftruntime.train.state.trainee.place_of", lambda given: device)
    model, config = torch.nn.Linear(2, 3), {"recompute_every": 9}
    with pytest.raises(ConfigError, match=r"recompute_every is 9, .*use_deterministic_algorithms"):
        Trainer(model, torch.optim.SGD(model.parameters()), Samples(), config=config)


@pytest.mark.parametrize("on_host", [True, False])
def test_every_flipped_bit_of_a_gradient_shows_in_a_duplicate_and_in_its_checksum(device, on_host):  # noqa: F811
    right = torch.tensor([1.5, 0.0, torch.nan, -3.0, torch.inf]).view(torch.uint8)
    place, ready, differing = OnHost() if on_host else device, [], []
    variants = [right.clone() for _ in range(1 + 8 * len(right))]
    for bit, variant in enumerate(variants[1:]):
        variant[bit // 8] ^= 1 << bit % 8
        assert range_check(variant.numpy()) != range_check(right.numpy())
    for variant in variants:
        passes = Duplication(place, lambda work, bucket, event: ready.append(bucket), differing.append)
        for grad, callback in ((right, passes.first), (variant, passes.second)):
            Work("", 0, (), 0, [grad.numpy() if on_host else grad], callback).ready(0, place.mark())
    assert (len(ready), len(differing)) == (1, 160)


@pytest.mark.slow
@pytest.mark.parametrize("data", [loader, lambda: Sharded(lambda shard, shards: loader(), 4)])
def test_duplicated_steps_leave_no_trace_in_buffers_random_numbers_or_data(data):
    states = []
    for every in (0, 1):
        model = network(torch.nn.BatchNorm1d(8), Centred(), torch.nn.Dropout(0.3))
        optimizer, passes = torch.optim.AdamW(model.parameters()), 0
        job = Trainer(model, optimizer, data=data(), accumulation=2, config={"duplicate_every": every})
        for step in job.steps(4):
            passes += 1
            for x, y in step:
                step.backward(loss_of(model, x.mul_(2), y))
        assert passes == 1 + 4 * (1 + every)
        states.append(model.state_dict())
    torch.testing.assert_close(*states, rtol=0, atol=0)

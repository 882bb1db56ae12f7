"""``fthsdp check`` allows for the rounding of ``wire_dtype``, and for no more."""

import os
import signal
import time

import pytest
import torch

from faultinject.checker.gradient import _close
from fthsdp import Trainer
from tests.processes import Processes


def test_a_rounded_sum_passes_only_within_the_bound_and_only_if_it_may_be_rounded():
    terms = [1 + 2**-9, 1 + 2**-9]
    assert _close(2.0, terms, is_rounded=True) and not _close(2.0, terms, is_rounded=False)
    assert not _close(2.03, terms, is_rounded=True)


@pytest.mark.slow
@pytest.mark.forks
def test_an_audited_job_that_sends_bfloat16_passes_through_a_kill(tmp_path):
    with Processes(tmp_path) as job:
        job.fthsdp("launch", "--replicas=2", "--folder=job", "--", __file__)
        assert job.statuses() == [0], job.diagnosis()
    with Processes(tmp_path) as check:
        check.fthsdp("check", "job")
        assert check.statuses() == [0], check.diagnosis()


def train():
    def after_update(update):
        if update.step > 3 and update.replicas == 2:
            job.stop()

    torch.manual_seed(0)
    model, data = torch.nn.Linear(130, 130), torch.utils.data.DataLoader(torch.randn(1024, 130), 2)
    config = {"ftar": {"sums": "nccl", "wire_dtype": "bfloat16"}}
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    job = Trainer(model, optimizer, data, after_update=after_update, config=config, audit=True)
    for step in job.steps(200):
        if (job.me.replica, job.me.life, step.number) == (1, 0, 2):
            os.kill(os.getpid(), signal.SIGKILL)
        if job.last_update is not None and job.last_update.replicas == 1:
            time.sleep(0.5)  # the other replica needs the cores
        for x in step:
            step.backward(model(x).square().mean())


if __name__ == "__main__":
    train()

"""A whole job under the launcher, whose gradients and recovered state travel on verbs."""

import itertools
import json
import os
import shutil
import signal
import subprocess
import time
from functools import partial

import pytest
import torch
import torch._dynamo  # each rank would import these two
import torch.distributed.checkpoint

from fthsdp import Trainer
from ftruntime.ftar.transport.nixl_reads import NixlReads
from tests.ftruntime.forked_jobs import run_job
from tests.processes import FTHSDP

from .network import NICS

INPUTS, OUTPUTS = 256, 128
KILLED_AT, STEPS = 2, 12


def append(file, entry):
    with file.open("a") as lines:
        print(json.dumps(entry), file=lines)


def entries(file):
    return [json.loads(line) for line in file.read_text().splitlines()]


def train(folder):
    """Run as a rank. Replica 2 kills itself once, after its backward pass."""
    replica, life = int(os.environ["FTHSDP_REPLICA"]), int(os.environ["FTHSDP_LIFE"])
    NICS[replica].use()
    torch.manual_seed(0)
    model = torch.nn.Linear(INPUTS, OUTPUTS)
    job = Trainer(
        model,
        torch.optim.AdamW(model.parameters()),
        torch.utils.data.DataLoader(torch.randn(128, INPUTS), batch_size=2),
        audit=True,
        after_update=lambda update: append(
            folder / f"updates-{replica}", [update.replicas, time.monotonic()]
        ),
        config={"ftar": {"sums": "ftar"}, "catch_up": {"mode": "zeros"}},  # the defaults on GPUs
    )
    for step in job.steps(until=STEPS):
        for x in step:
            step.backward(model(x).square().mean())
        if (replica, life, step.number) == (2, 0, KILLED_AT):
            append(folder / "faults.jsonl", ["fault", time.monotonic(), {"kind": "crash", "rank": [2, 0]}])
            os.kill(os.getpid(), signal.SIGKILL)
        if life and not step.warm_up:
            (folder / "back").touch()
        if replica != 2 and step.number > KILLED_AT and not (folder / "back").exists():
            time.sleep(3)  # or the survivors would finish alone
    (folder / f"weights-{replica}").write_bytes(model.weight.detach().numpy().tobytes())


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """The job's folder, whose file ``reads`` gets the size of each one-sided read. The host gets a copy."""
    folder, read = tmp_path / "run", NixlReads.read

    def noted(self, region, into, done):
        append(folder / "reads", len(into))
        read(self, region, into, done)

    monkeypatch.setattr(NixlReads, "read", noted)
    yield folder
    shutil.make_archive("/results/job", "tar", folder)


def test_a_launched_job_goes_through_a_kill_and_a_catch_up_and_passes_the_check(folder):
    before = NICS[0].received_bytes
    restarts = run_job(partial(train, folder), 1, folder, replicas=3)
    output = (folder / "output").read_text()
    print(output)
    subprocess.run([*FTHSDP, "check", folder], check=True)

    updates = entries(folder / "updates-0")
    assert restarts == 1 and [count for count, _ in itertools.groupby(count for count, _ in updates)] == [
        3,
        2,
        3,
    ]
    assert len({(folder / f"weights-{replica}").read_bytes() for replica in range(3)}) == 1
    weight_bytes = 4 * INPUTS * OUTPUTS
    assert NICS[0].received_bytes - before >= STEPS * weight_bytes
    assert sum(entries(folder / "reads")) >= 3 * weight_bytes and "over TCP" not in output

    [(_, killed_s, _)] = entries(folder / "faults.jsonl")
    resumed_s = next(at_s for count, at_s in updates if count == 2)
    print(f"from the kill to the survivors' next update: {resumed_s - killed_s:.2f} s")

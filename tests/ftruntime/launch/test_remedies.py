"""The first error of a real job names its cause, and the remedy that it offers works."""

import re

import pytest

from tests.processes import Processes

SCRIPT = """
import multiprocessing, os, pathlib, sys, time, torch
from fthsdp import Trainer

REPLICA, RANK, LIFE = (int(os.environ[name]) for name in ("FTHSDP_REPLICA", "RANK", "FTHSDP_LIFE"))
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.ones_(model.weight)
torch.multiprocessing.set_start_method("fork")
data = torch.utils.data.DataLoader(torch.arange(1e5)[:, None], 1, num_workers=int("worker" in sys.argv))
job = Trainer(model, torch.optim.SGD(model.parameters(), 1e-6), data, batch="elastic")
bad = pathlib.Path("bad")
for step in job.steps(until=20_000 if "sample" in sys.argv else 12):
    for x in step:
        is_due = step.number >= 3 and not LIFE
        if "rank" in sys.argv and is_due and RANK == 1:
            os.kill(os.getpid(), 9)
        if "worker" in sys.argv and is_due:
            for worker in multiprocessing.active_children():
                worker.kill()
        if "sample" in sys.argv and is_due and REPLICA == 1:
            bad.write_text(str(x))
        if bad.exists() and bad.read_text() == str(x):
            raise ValueError("a bad sample")
        step.backward(model(x).mean())
    if LIFE == 2 and not step.warm_up:
        job.stop()
    time.sleep(0.2)
"""


@pytest.fixture
def job(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    with Processes(tmp_path) as processes:
        yield processes


@pytest.mark.slow
def test_the_first_error_after_a_kill_names_the_killed_rank(job):
    job.fthsdp("launch", "--replicas", 1, "--ranks", 2, "--", "train.py", "rank")
    assert job.statuses() == [0], job.output
    assert "rank 1 was ended by SIGKILL" in re.findall(" ERROR .*", job.output)[0], job.output


@pytest.mark.slow
def test_check_takes_a_killed_worker_for_a_fault(job):
    job.fthsdp("launch", "--replicas", 1, "--", "train.py", "worker")
    assert job.statuses() == [0] and "DataLoader worker" in job.output, job.output
    job.fthsdp("check", "run")
    assert job.statuses() == [0], job.output


@pytest.mark.slow
def test_a_replica_that_is_given_up_on_a_sample_returns_after_the_offered_commands(job):
    launcher = job.fthsdp("launch", "--replicas", 2, "--tries", 2, "--", "train.py", "sample")
    job.until_printed("revive --replica 1`")
    skip, revive = re.findall("`fthsdp (tell .*?)`", job.output)
    for command in (skip, revive):
        assert job.exit_status(job.fthsdp(*command.split())) == 0, job.output
    assert job.exit_status(launcher) == 0, job.output
    assert "the 1 samples" in job.output and "2 starts that failed on the same samples" in job.output
    assert "restart 3:" not in job.output

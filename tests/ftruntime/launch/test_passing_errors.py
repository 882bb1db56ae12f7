"""An error that passes holds up no other replica, and gives up neither its own replica nor its host."""

import pytest

from tests.processes import Processes, free_port_pair

pytestmark = pytest.mark.slow
FAILING_HOOK = """
import atexit, os, sys, time, torch
from pathlib import Path
from fthsdp import Trainer
from tests.ftruntime.forked_jobs import TIMEOUTS
from tests.ftruntime.train.scripts import loader, loss_of, network

def upload():
    while not Path("went-on").exists():
        time.sleep(0.1)
    Path("outlived").touch()

def hook(update):
    if (update.step, job.me.replica, job.me.position, job.me.life) == (3, 0, job.me.ranks - 1, 0):
        atexit.register(upload)
        raise ConnectionError("the tracker does not answer")
    if update.step == 6:
        Path("went-on").touch()

model = network()
options = {sys.argv[1]: hook, "config": {"timeouts": TIMEOUTS}}
job = Trainer(model, torch.optim.AdamW(model.parameters()), loader(), **options)
for step in job.steps(8):
    for x, y in step:
        step.backward(loss_of(model, x, y))
"""
FAILING_START = """
import os, sys, time
from pathlib import Path
if os.environ["FTHSDP_REPLICA"] == "1" and os.environ["HUB"] == "refuses" and not Path("passed").exists():
    while not Path("trains").exists():
        time.sleep(0.1)
    Path("failed-" + os.environ["FTHSDP_LIFE"]).touch()
    sys.exit("429 Too Many Requests")
import torch
from fthsdp import Trainer
from tests.ftruntime.train.scripts import loader, loss_of, network

def hook(update):
    Path("trains").touch()
    if update.replicas == 2:
        job.stop()

model, config = network(), {"timeouts": {"start_grace": 1}}
job = Trainer(model, torch.optim.AdamW(model.parameters()), loader(), after_update=hook, config=config)
for step in job.steps(10_000):
    for x, y in step:
        step.backward(loss_of(model, x, y))
    time.sleep(0.3)
"""
LASTING_FAILURE = """
import os, signal, sys, time
from pathlib import Path
if os.environ["FTHSDP_REPLICA"] == "1":
    while not Path("trains").exists():
        time.sleep(0.1)
    Path("failed-" + os.environ["FTHSDP_LIFE"]).touch()
    os.kill(os.getpid(), signal.SIGTERM) if sys.argv[1] == "SIGTERM" else sys.exit("no such mount")
import torch
from fthsdp import Trainer
from tests.ftruntime.train.scripts import loader, loss_of, network

model, config = network(), {"timeouts": {"start_grace": 1}}
job = Trainer(model, torch.optim.AdamW(model.parameters()), loader(), config=config)
for step in job.steps(4):
    if step.number == 3:
        Path("trains").touch()
        while not Path("rests").exists():
            time.sleep(0.1)
        if sys.argv[2] == "break":
            break
    for x, y in step:
        step.backward(loss_of(model, x, y))
"""


@pytest.mark.parametrize(("hook", "ranks"), [("after_update", 1), ("before_update", 2)])
def test_the_others_train_on_before_the_rank_whose_hook_has_failed_exits(tmp_path, hook, ranks):
    (tmp_path / "train.py").write_text(FAILING_HOOK)
    with Processes(tmp_path) as job:
        job.fthsdp("launch", "--replicas", 2, "--ranks", ranks, "--", "train.py", hook)
        assert job.statuses() == [0] and (tmp_path / "outlived").exists(), job.output


@pytest.mark.parametrize("remedy", ["time", "spare"])
def test_a_replica_that_fails_more_starts_than_its_tries_still_joins(tmp_path, remedy):
    (tmp_path / "train.py").write_text(FAILING_START)
    port = free_port_pair()
    node = ["node", f"127.0.0.1:{port}", "--interface=lo", "--", "train.py"]
    with Processes(tmp_path, FTHSDP_TOKEN="sixteen letters or more", HUB="refuses") as job:
        job.fthsdp(
            "launch", "--replicas=2", "--ranks-per-node=1", "--interface=lo", "--tries=2", "--port", port
        )
        job.fthsdp(*node), job.fthsdp(*node)
        job.runs_until((tmp_path / "failed-2").exists)
        if remedy == "spare":
            job.fthsdp(*node, HUB="answers")
        else:
            (tmp_path / "passed").touch()
        assert not any(job.statuses()) and "is excluded" not in job.output, job.output


@pytest.mark.parametrize(("failure", "end"), [("error", "break"), ("SIGTERM", "until")])
def test_a_job_that_is_over_waits_out_no_backoff_beyond_the_tries(tmp_path, failure, end):
    (tmp_path / "train.py").write_text(LASTING_FAILURE)
    with Processes(tmp_path) as job:
        job.fthsdp("launch", "--replicas=2", "--tries=1", "--rest=300", "--", "train.py", failure, end)
        # That backoff is longer than the wait for statuses.
        job.runs_until(lambda: "replica 1, restart 1: in backoff" in job.output)
        (tmp_path / "rests").touch()
        assert job.statuses() == [1] and "has failed at replica 1" in job.output, job.output
        assert "is saved" in job.output and "timeouts.linger" not in job.output, job.output
        assert (tmp_path / "failed-1").exists() == (end == "break"), "only a finished job gives it up"

"""A job of two replicas that stops early has one main rank."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.processes import Processes

pytestmark = [pytest.mark.slow, pytest.mark.forks]


def results_of(how, ranks, folder):
    launch = [sys.executable, "-m", "ftruntime.launch", "--replicas", "2", "--ranks", str(ranks), "--"]
    script = Path(__file__).with_name("early_stopping.py")
    subprocess.run([*launch, str(script), how], cwd=folder, check=True, timeout=200)
    return [json.loads(path.read_text()) for path in sorted(folder.glob("result-*.json"))]


def test_a_shared_validation_loss_stops_all_replicas_at_one_step(tmp_path):
    results = results_of("stop", 2, tmp_path)
    assert len(results) == 4 and sum(result["is_main"] for result in results) == 1
    (last,) = {result["step"] for result in results}
    assert last < 1000
    # Samples 1 to 4 with their values as weights, which differ between the ranks of each replica.
    weight, bias, metrics = results[0]["updates"][0]
    assert (weight, bias, metrics["sample"]) == pytest.approx((30 / 10, 2, 10 / 4))


def test_a_script_exits_although_it_still_holds_its_unfinished_loop(tmp_path):
    script = """
import torch
from fthsdp import Trainer
model = torch.nn.Linear(1, 1)
data = torch.utils.data.DataLoader(torch.ones(4, 1))
steps = Trainer(model, torch.optim.SGD(model.parameters()), data, warm_up=False).steps(2)
next(steps)
"""
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, check=True, timeout=100)


def test_a_job_saves_and_fails_if_a_break_leaves_it_without_a_quorum(tmp_path):
    script = """
import torch
from fthsdp import Trainer
model = torch.nn.Linear(1, 1)
data = torch.utils.data.DataLoader(torch.ones(99, 1))
job = Trainer(model, torch.optim.SGD(model.parameters()), data, config={"min_replicas": 2})
for step in job.steps(9):
    if job.step == 3 and job.me.replica == 1:
        break
    for x in step:
        step.backward(model(x).sum())
"""
    (tmp_path / "train.py").write_text(script)
    with Processes(tmp_path, FTHSDP_HANG_SECONDS="15") as job:
        assert job.exit_status(job.fthsdp("launch", "--replicas", 2, "--ranks", 1, "--", "train.py")) == 1
        assert "replica 1 has left its loop early" in job.output and "step 3 is saved" in job.output


def test_after_breaks_at_different_steps_only_the_last_replica_is_main(tmp_path):
    first, second = results_of("break", 1, tmp_path)
    assert first["step"] < second["step"]
    assert (first["is_main"], second["is_main"]) == (False, True)

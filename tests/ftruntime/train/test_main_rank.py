"""``job.is_main`` names one rank in hooks, in the loop and after it."""

import pytest

from tests.processes import Processes

pytestmark = pytest.mark.forks

SCRIPT = """
import os, signal
import torch
from fthsdp import Trainer

def note(*words):
    with open("main.txt", "a") as file:
        print(*words, file=file)

def hook(update):
    if (update.step, job.me.replica, os.environ["FTHSDP_LIFE"]) == (2, 0, "0"):
        os.kill(os.getpid(), signal.SIGKILL)
    if job.is_main != update.is_main:
        note("differs", update.step)

model = torch.nn.Linear(1, 1)
data = torch.utils.data.DataLoader(torch.ones(99, 1))
job = Trainer(model, torch.optim.SGD(model.parameters()), data, batch="constant", before_update=hook)
for step in job.steps(8):
    if job.is_main != step.main_replica:  # both are false in a warm-up
        note("differs", step.number)
    if step.due(every=1) and job.is_main:
        note("evaluates", step.number)
    for x in step:
        step.backward(model(x).sum())
if job.is_main:
    note("exports")
"""


@pytest.mark.slow
def test_is_main_agrees_with_the_step_and_the_update_after_the_main_replica_dies(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    with Processes(tmp_path) as job:
        assert job.exit_status(job.fthsdp("launch", "--replicas", 2, "--", "train.py")) == 0, job.output
    lines = [line for line in (tmp_path / "main.txt").read_text().splitlines() if line != "evaluates 2"]
    assert lines == [*(f"evaluates {step}" for step in (0, 1, 3, 4, 5, 6, 7)), "exports"]

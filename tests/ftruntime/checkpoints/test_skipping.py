"""The last good checkpoint stays while a job skips its updates, and such a job does not end well."""

import subprocess

import pytest

from tests.processes import FTHSDP

SCRIPT = """
import time
import torch
from fthsdp import Trainer

model = torch.nn.Linear(2, 1)
data = torch.utils.data.DataLoader(torch.ones(99, 2))
job = Trainer(model, torch.optim.SGD(model.parameters()), data, save_every=2, config={"checkpoints_kept": 2})
for step in job.steps(until=15):
    for inputs in step:
        time.sleep(0.1)
        step.backward(model(inputs).sum() * (float("nan") if step.number >= 5 else 1))
"""


@pytest.mark.slow
def test_a_job_whose_gradients_stay_not_finite_keeps_its_good_checkpoints_and_fails(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [*FTHSDP, "launch", "--replicas", "1", "--", "train.py"]
    job = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200)
    names = sorted(path.name.split("-") for path in tmp_path.glob("run/checkpoints/*/step-*"))
    assert [(step, *kind) for _, step, _, *kind in names] == [("15", "skipping"), ("2",), ("4",)], job.stderr
    assert job.returncode == 1 and "the last good state is step-4-" in job.stderr.splitlines()[-1]

"""Under the real launcher, the places that the ranks are told order the ring."""

import subprocess
import sys

import pytest

from tests.event_logs import whole_log

SCRIPT = """
import os
import torch
from fthsdp import Trainer

os.environ["FTHSDP_PLACE"] = ("east.rack-1", "west.rack-1", "east.rack-2")[int(os.environ["FTHSDP_REPLICA"])]
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
loader = torch.utils.data.DataLoader(torch.randn(16, 4))
job = Trainer(model, torch.optim.SGD(model.parameters(), 0.01), loader, config={"min_replicas": 3})
for step in job.steps(until=3):
    for batch in step:
        step.backward(model(batch).square().mean())
"""


@pytest.mark.slow
def test_replicas_of_one_building_are_neighbours_in_the_ring(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    launch = [sys.executable, "-m", "ftruntime.launch", "--replicas", "3", "--", "train.py"]
    subprocess.run(launch, cwd=tmp_path, check=True, timeout=300)
    plans = [entry[8] for entry in whole_log(tmp_path / "run") if entry[0] == "head" and entry[8]]
    rings = {
        tuple(replica for replica, _ in plan["contributors"]) for plan in plans if plan["kind"] == "train"
    }
    assert rings == {(0, 2, 1)}

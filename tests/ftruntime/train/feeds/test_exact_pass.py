"""Runs the manual's recipe for one exact pass over uneven files, with three replicas and through kills."""

import re

import pytest
import torch

from tests.processes import ROOT, Processes

pytest.importorskip("torchdata")
pytestmark = [pytest.mark.slow, pytest.mark.forks("torchdata.stateful_dataloader")]

BATCH = 8
# The shards get 21, 113 and 125 batches, and each ends with a short one. Loaders are saved after 100.
ROWS = [100, 403, 990, 61, 500, 5]
STEPS = 125
# What the page leaves to its reader. A row is its number, and has its own element in each parameter.
DEFINITIONS = f"""
import itertools, os, signal
from pathlib import Path
import torch
from torchdata.stateful_dataloader import StatefulDataLoader
from fthsdp import Sharded, Trainer

files = [part.tolist() for part in torch.arange({sum(ROWS)}).split({ROWS})]

class Rows(torch.utils.data.IterableDataset):
    def __init__(self, files):
        self.rows, self.position = sum(files, []), 0

    def __iter__(self):
        while self.position < len(self.rows):
            self.position += 1
            yield self.rows[self.position - 1]
        self.position = 0

    def state_dict(self):
        return dict(position=self.position)

    def load_state_dict(self, state):
        self.position = state["position"]

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.plain = torch.nn.Parameter(torch.zeros({sum(ROWS)}))
        self.with_momentum = torch.nn.Parameter(torch.zeros({sum(ROWS)}))

    def forward(self, rows):
        strike(rows)
        return -(self.plain + self.with_momentum)[rows].mean()

torch.manual_seed(0)
model = Model()
groups = [dict(params=[model.plain]), dict(params=[model.with_momentum], momentum=0.9)]
optimizer = torch.optim.SGD(groups, lr=1.0)
"""
STRIKE = """
def strike(rows):
    if not step.warm_up and step.number >= {step} and job.me.replica == {victim}:
        if os.environ["FTHSDP_LIFE"] == "0":
            Path("killed").write_text(str(step.number))
            os.kill(os.getpid(), signal.SIGKILL)
"""
EXPORT = """
if job.is_main:
    torch.save(model.state_dict(), "model.pt")
"""


def recipe():
    section = (ROOT / "docs/data.md").read_text(encoding="utf-8").partition("### One exact pass")[2]
    return re.search(r"```python\n(.*?)```", section, re.S)[1]


def plain_loop():
    """Return the weights after one pass without padding, and the size of each row's step."""
    files = torch.arange(sum(ROWS)).split(ROWS)
    shards = [torch.cat(files[shard::3]).split(BATCH) for shard in range(3)]
    names = {"torch": torch, "strike": len}
    exec(DEFINITIONS, names)
    sizes = torch.zeros(sum(ROWS))
    for number in range(STEPS):
        rows = torch.cat([batches[number] for batches in shards if number < len(batches)])
        sizes[rows] = len(rows)
        names["optimizer"].zero_grad()
        names["model"](rows).backward()
        names["optimizer"].step()
    return names["model"].state_dict(), sizes


@pytest.mark.parametrize(
    ("victim", "step"), [(2, 116), (0, 104)], ids=["the only shard with rows", "a shard that pads"]
)
def test_the_recipe_trains_each_row_once_through_a_kill(victim, step, tmp_path):
    script = DEFINITIONS + STRIKE.format(victim=victim, step=step) + recipe() + EXPORT
    (tmp_path / "train.py").write_text(script)
    with Processes(tmp_path) as job:
        status = job.exit_status(job.fthsdp("launch", "--replicas", 3, "--ranks", 1, "--", "train.py"))
    assert status == 0, job.output
    assert f"replica {victim} failed: rank 0 was ended by SIGKILL" in job.output
    assert step <= int((tmp_path / "killed").read_text()) < STEPS
    trained, (expected, sizes) = torch.load(tmp_path / "model.pt"), plain_loop()
    torch.testing.assert_close(trained["plain"] * sizes, torch.ones(sum(ROWS)))  # how often each was trained
    torch.testing.assert_close(trained, expected)  # a step of only padding would apply the momentum
    assert "cannot seek" not in job.output

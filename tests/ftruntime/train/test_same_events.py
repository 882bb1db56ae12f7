"""The emulator tells the protocol what a real job does, so that what it measures and checks is what ships."""

import ast
import subprocess
import sys

import pytest

from faultinject.fuzz.settings import OF_A_TRAINER
from ftruntime.protocol import events
from ftruntime.protocol.rank import Rank
from tests.emulator.virtual.whole_job import run

from .running import ROOT

ONLY_REAL = {
    "BucketsOrdered": "emulated ranks finish their buckets by number; the simulator's Trainer does not",
    "Pause": "emulated ranks have no script; the simulator's Trainer pauses",
    "RangesLost": "it comes from real connections, which the simulator resets during a fetch",
    "Reading": "emulated ranks have no loader that must seek",
    "SelfTested": "emulated ranks have no script; tests/ftruntime/train/test_admission.py has real ones",
    "Stalled": "emulated ranks have no heartbeat; the simulator covers it",
    "TrainingStopped": "emulated ranks have no script; the explorer sends it",
    "Withdrawn": "emulated ranks have no script; the explorer sends it",
}
SCRIPT = """
import torch
from fthsdp import RandomBatches, Trainer
from ftruntime.protocol.rank import Rank

def step(rank, event, now, step=Rank.step):
    with open("heard", "a") as file:
        print(type(getattr(event, "message", event)).__name__, file=file)
    return step(rank, event, now)

Rank.step = step
model = torch.nn.Linear(2, 2)
data = RandomBatches(lambda: torch.ones(1, 2), 1)
job = Trainer(model, torch.optim.SGD(model.parameters()), data, config={"min_replicas": 2}, save_every=2)
for one in job.steps(until=4):
    for x in one:
        one.backward(model(x).sum())
"""


def made_in(*folders):
    """Return the events that the source in ``folders`` constructs."""
    files = [file for name in folders for file in (ROOT / name).rglob("*.py")]
    calls = (
        node for file in files for node in ast.walk(ast.parse(file.read_text())) if type(node) is ast.Call
    )
    names = {ast.unparse(call.func).rpartition(".")[2] for call in calls}
    return names & {kind.__name__ for kind in events.Event.__subclasses__()}


def test_the_emulator_makes_every_event_that_a_real_process_makes():
    assert made_in("ftruntime/driver", "ftruntime/train") - made_in("emulator/virtual") == ONLY_REAL.keys()


@pytest.mark.slow
def test_a_healthy_emulated_job_hears_all_that_a_trainer_hears(tmp_path, monkeypatch):
    (tmp_path / "train.py").write_text(SCRIPT)
    launch = [sys.executable, "-m", "fthsdp", "launch", "--replicas", "2", "--", "train.py"]
    subprocess.run(launch, cwd=tmp_path, check=True, timeout=300)
    real = set((tmp_path / "heard").read_text().split()) - {"PeerLost"}  # the first to end closes its links
    emulated = set()

    def step(rank, event, now, step=Rank.step):
        emulated.add(type(getattr(event, "message", event)).__name__)
        return step(rank, event, now)

    monkeypatch.setattr(Rank, "step", step)
    run(
        replicas=2, ranks_per_replica=1, steps=4, checkpoint_every=2, overrides=OF_A_TRAINER | {"prove": True}
    )
    assert "UpdateSettings" in real and real - emulated <= ONLY_REAL.keys()

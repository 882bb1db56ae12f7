"""A seek that outlasts the watchdog's limit ends no replica, and each row is trained once."""

import json
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
@pytest.mark.real_time
@pytest.mark.parametrize(("batch", "replicas", "ranks"), [("elastic", 2, 2), ("constant", 3, 1)])
def test_a_slow_seek_ends_nobody_and_only_a_constant_batch_waits(batch, replicas, ranks, tmp_path):
    launch = [sys.executable, "-m", "ftruntime.launch", "--replicas", str(replicas), "--ranks", str(ranks)]
    command = [*launch, "--", str(Path(__file__).with_name("slow_stream.py")), batch]
    said = subprocess.run(command, cwd=tmp_path, timeout=200, stderr=subprocess.PIPE, text=True).stderr
    print(said)
    results = [json.loads(path.read_text()) for path in sorted(tmp_path.glob("result-*-0.json"))]
    assert [life for life, _ in results] == [0] * (replicas - 1) + [1]
    for counts in results[0][1][: replicas * ranks]:
        assert set(counts) == {0, 1} and counts == sorted(counts, reverse=True)
    assert ("replica 0 seeks" in said) == (batch == "constant")
    subprocess.run([sys.executable, "-m", "fthsdp", "check", "run"], cwd=tmp_path, check=True)


SILENT_WORK = """
import os, pathlib, signal, time, torch
from torch.utils.data import DataLoader, IterableDataset
from fthsdp import Trainer

class Stream(IterableDataset):
    given = first = 0

    def __iter__(self):
        self.given, self.first = self.first, 0
        while True:
            self.given += 1
            yield torch.full([4], float(self.given % 7))

    def state_dict(self):
        return {"given": self.given}

    def load_state_dict(self, state):
        self.first = self.given = state["given"]
        if os.environ["FTHSDP_LIFE"] == "1" and is_training and not pathlib.Path("sought").exists():
            time.sleep(20)
            pathlib.Path("sought").touch()

torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
config = {"timeouts": {"chunk": 4, "round": 10}}
is_training = False
job = Trainer(model, optimizer, DataLoader(Stream()), config=config)
for step in job.steps(until=300):
    is_training = True
    if step.number == 5:
        with job.pause():
            time.sleep(20)
    if step.number == 290 and not job.me.life:
        raise RuntimeError("so that the restart has to seek")
    for x in step:
        step.backward(model(x).square().mean())
"""


@pytest.mark.real_time
@pytest.mark.forks
def test_a_silent_evaluation_and_a_silent_seek_outlast_the_limit_of_a_hang(tmp_path):
    (tmp_path / "train.py").write_text(SILENT_WORK)
    command = [sys.executable, "-m", "fthsdp", "launch", "--replicas", "1", "--", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, timeout=200, stderr=subprocess.PIPE, text=True)
    assert done.returncode == 0 and (tmp_path / "sought").exists(), done.stderr
    assert "seeks its position" in done.stderr and "restart 2" not in done.stderr, done.stderr
    assert "seems to hang" not in done.stderr

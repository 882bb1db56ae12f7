"""The workers of a DataLoader end with their rank."""

import subprocess
import sys

import psutil
import pytest

RANK = """
import os, sys, time
import torch
from ftruntime.train.feeds.workers import tie_workers

def worker_pid(batch):
    return os.getpid()

if __name__ == "__main__":
    loader = torch.utils.data.DataLoader(
        [0] * 9, num_workers=1, collate_fn=worker_pid, multiprocessing_context=sys.argv[1]
    )
    tie_workers(loader)
    batches = iter(loader)
    print(next(batches), flush=True)
    time.sleep(600)
"""


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_a_worker_ends_when_its_rank_is_killed(tmp_path, method):
    (tmp_path / "rank.py").write_text(RANK)
    with subprocess.Popen([sys.executable, tmp_path / "rank.py", method], stdout=subprocess.PIPE) as rank:
        worker = psutil.Process(int(rank.stdout.readline()))
        rank.kill()
        try:
            rank.communicate(timeout=120)  # the pipe ends when no process of the rank is left
        except subprocess.TimeoutExpired:
            worker.kill()
            pytest.fail("the worker has outlived its rank")


UNGUARDED = """
import torch
from fthsdp import Trainer

model = torch.nn.Linear(1, 1)
loader = torch.utils.data.DataLoader(torch.ones(8, 1), num_workers=1, multiprocessing_context="forkserver")
for step in Trainer(model, torch.optim.SGD(model.parameters()), loader).steps(until=2):
    for x in step:
        step.backward(model(x).mean())
"""


@pytest.mark.slow
def test_a_worker_that_runs_the_script_again_does_not_become_a_rank(tmp_path):
    (tmp_path / "train.py").write_text(UNGUARDED)
    command = [sys.executable, "-m", "fthsdp", "launch", "--tries", "1", "--", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 1 and 'multiprocessing_context="fork"' in done.stderr, done.stderr

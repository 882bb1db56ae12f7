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

"""The workers of a DataLoader live as long as their rank, also those of a fork server."""

import os
import subprocess
import sys
import time
from contextlib import closing

import psutil
import pytest
import torch
from torch.utils.data import DataLoader, Sampler, WeightedRandomSampler

from ftruntime.train.feeds import Sharded
from ftruntime.train.feeds.workers import tie_workers
from tests.ftruntime.train.feeds.fed import FedJob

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


def parent_pid(batch):
    return os.getppid()


def test_a_worker_outlasts_the_notice_that_ends_its_fork_server():
    loader = DataLoader([0] * 9, num_workers=1, collate_fn=parent_pid, multiprocessing_context="forkserver")
    tie_workers(loader)
    batches = iter(loader)
    server = psutil.Process(next(batches))
    server.terminate()
    os.waitid(os.P_PID, server.pid, os.WEXITED | os.WNOWAIT)
    assert len(list(batches)) == 8


def test_the_background_reader_starts_workers_after_its_rank_has():
    def make(shard, shards):
        return DataLoader(range(shard, 256, shards), num_workers=1, multiprocessing_context="forkserver")

    with closing(FedJob(lambda: Sharded(make, 1))) as job:
        job.ledger = (80, 40)
        feed = job.feeds[0][0]
        feed.follow_lagging(job.plan([0], readers={0: ()}))
        assert feed._background[1].get(40)[0].item() == 81


class Rows(list):
    epoch = 0

    def __getitem__(self, index):
        return 100 * self.epoch + index


def local_sampler(rows):
    class Backwards(Sampler):
        def set_epoch(self, epoch):
            self.rows.epoch = epoch

        def __len__(self):
            return 4

        def __iter__(self):
            return reversed(range(4))

    sampler = Backwards()
    sampler.rows = rows
    return sampler


def drawing_sampler(rows):
    return WeightedRandomSampler([1, 2, 3, 4], 4, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("sampler", [local_sampler, drawing_sampler])
def test_a_sampler_need_not_be_fit_to_send_to_a_worker(sampler):
    def read(workers):
        rows = Rows(range(4))
        loader = DataLoader(rows, 2, sampler=sampler(rows), num_workers=workers)
        with closing(FedJob(lambda: loader, 1)) as job:
            job.feeds[0][0].sample(0)
            return job.run(6).values()

    assert read(1) == read(0)


class Overwritten:
    def __init__(self):
        self.rows = torch.arange(8)

    def set_epoch(self, epoch):
        self.rows[:] = torch.arange(8) + 100 * epoch

    def __len__(self):
        return 8

    def __getitem__(self, index):
        time.sleep(0.2 * (index == 6))  # the other worker begins the next epoch
        return int(self.rows[index])


def test_a_worker_in_the_next_epoch_does_not_change_the_rows_of_another():
    with closing(FedJob(lambda: DataLoader(Overwritten(), 2, num_workers=2), 1)) as job:
        assert job.run(4).values()[:16] == [*range(8), *range(100, 108)]

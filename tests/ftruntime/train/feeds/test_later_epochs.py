"""A stream that changes as it is read has the epochs of its plain loop, also after a restart."""

import multiprocessing
import random

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from ftruntime.protocol.config import Origin
from ftruntime.train.feeds import Sharded
from tests.ftruntime.train.feeds.fed import FedJob

ROWS = 12
READS = multiprocessing.Value("q")


class Unchanging(IterableDataset):
    def __init__(self, first=0, rows=ROWS):
        self.rows, self.passes, self.random = list(range(first, first + rows)), 0, random.Random(1)

    def shuffled(self):
        return random.Random(self.passes).sample(self.rows, len(self.rows))

    def __iter__(self):
        for row in self.shuffled():
            READS.value += 1
            yield row


class CountsAtStart(Unchanging):
    def __iter__(self):
        self.passes += 1
        return super().__iter__()


class CountsAtEnd(Unchanging):
    def __iter__(self):
        yield from super().__iter__()
        self.passes += 1


class Draws(Unchanging):
    def __iter__(self):
        return (self.random.randrange(1000) for _ in self.rows)


class Resumes(Unchanging):
    done = 0

    def __iter__(self):
        for row in self.shuffled()[self.done :]:
            self.done += 1
            READS.value += 1
            yield row
        self.passes, self.done = self.passes + 1, 0

    def state_dict(self):
        return {"passes": self.passes, "done": self.done}

    def load_state_dict(self, state):
        vars(self).update(state)


class ForgetsItsEpoch(Resumes):
    def state_dict(self):
        return {"done": self.done}


class CountingLoader(DataLoader):
    passes = 0

    def __iter__(self):
        self.dataset.passes = self.passes = self.passes + 1
        return super().__iter__()


def plain(loader, epochs):
    return [row for _ in range(epochs) for batch in loader for row in batch.tolist()]


def through_restart(make, folder, steps):
    """Return the rows of a job that restarts after ``steps`` of four rows, and how many it read for that."""
    job = FedJob(lambda: Sharded(lambda *_: make(), 2, bookmark_every=2), 1, folder=folder).run(steps)
    job.close()
    job.restart(0)
    READS.value = 0
    job.step()
    reads = READS.value
    job.run(23 - steps).close()
    return job.values(), reads


@pytest.mark.parametrize("steps", [2, 5, 17])
@pytest.mark.parametrize("kind", [CountsAtStart, CountsAtEnd, Draws, Resumes, ForgetsItsEpoch])
def test_later_epochs_are_those_of_the_plain_loop_after_a_restart(kind, steps, tmp_path):
    rows, _ = through_restart(lambda: DataLoader(kind(), 2), tmp_path, steps)
    assert rows == plain(DataLoader(kind(), 2), 8)


@pytest.mark.parametrize("make", [lambda: DataLoader(Draws(), 2), lambda: CountingLoader(Unchanging(), 2)])
def test_replicas_share_the_later_epochs_of_one_loader(make):
    job = FedJob(make, samples=2).run(4)
    job.restart(1)
    assert job.run(5).values() == plain(make(), 3)


@pytest.mark.parametrize("kind", [Unchanging, CountsAtStart, Resumes])
def test_a_restart_does_not_read_earlier_epochs_if_it_need_not(kind, tmp_path):
    assert through_restart(lambda: DataLoader(kind(), 2), tmp_path, 17)[1] < 2 * ROWS


def test_unequal_shards_that_shuffle_themselves_have_their_plain_epochs(tmp_path):
    def make(shard, shards):
        return DataLoader(CountsAtEnd(100 * shard, 4 + 4 * shard), 2)

    job = FedJob(lambda: Sharded(make, 2, 3), folder=tmp_path).run(3)
    job.restart(0)
    rows = job.run(3).values()
    assert sorted(rows, key=lambda row: row // 100) == plain(make(0, 2), 3) + plain(make(1, 2), 3)


def test_a_stored_job_keeps_the_order_that_its_ledger_counts():
    stored = {"state": {"shards": 1, "batch": 2, "stride": 1}, "config": {"origin": Origin(3, (ROWS,))}}
    job = FedJob(lambda: DataLoader(CountsAtEnd(), 2), 1, **stored)
    assert job.run(3).values() == list(CountsAtEnd())


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Unchanging, CountsAtEnd, Resumes])
def test_persistent_workers_keep_their_datasets_state(kind, tmp_path):
    def make():
        return DataLoader(kind(), 2, num_workers=1, persistent_workers=True)

    rows, reads = through_restart(make, tmp_path, 11)
    assert rows == plain(make(), 8)
    assert reads < 2 * ROWS or kind is CountsAtEnd


def noise(rows):
    return torch.rand(len(rows))


@pytest.mark.slow
@pytest.mark.parametrize("persistent", [False, True])
def test_workers_draw_new_numbers_in_each_epoch_and_the_same_after_a_restart(persistent, tmp_path):
    def make():
        options = {"persistent_workers": persistent, "generator": torch.Generator().manual_seed(1)}
        return DataLoader(Unchanging(), 2, num_workers=1, collate_fn=noise, **options)

    rows, _ = through_restart(make, tmp_path, 11)
    assert len(set(rows)) == 8 * ROWS
    assert rows == (through_restart(make, None, 0)[0] if persistent else plain(make(), 8))

"""Two ranks that train the same samples, as with tensor parallelism, get equal batches or an error."""

import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, Subset

from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import SampleRange
from ftruntime.train.feeds import SampleError, Share, agreement, feed_of
from ftruntime.train.model import replica_collectives
from tests.ftruntime.train.feeds.fed import FedJob
from tests.ftruntime.train.feeds.jobs import ToldSource


class Cropped(Dataset):
    """Draws before it reads. ``failures``: an index for each read that fails."""

    def __init__(self, *failures, generator=np.random):
        self.failures, self.generator = list(failures), generator

    def __len__(self):
        return 8

    def __getitem__(self, index):
        offset = self.generator.random()
        if index in self.failures:
            self.failures.remove(index)
            raise OSError("stale handle")
        return index + offset


@pytest.fixture
def second_batches(monkeypatch):
    """Ranks are threads. They share the global generators, so they take turns between collectives."""
    turn, barrier, own, sent = threading.Lock(), threading.Barrier(2, timeout=30), threading.local(), [0, 0]

    def gathered(value):
        sent[own.rank] = value
        turn.release()
        barrier.wait()
        every = list(sent)
        barrier.wait()
        turn.acquire()
        return every

    def read(rank, dataset, max_damaged):
        with turn:
            own.rank, feed = rank, feed_of(DataLoader(dataset, 4), max_damaged=max_damaged)
            feed.open(feed.configure(JobConfig(1, 2, samples_per_step=4, streams=1), 1), Share(0, 0, 1))
            return [feed.batches([SampleRange(0, start, 4)], None) for start in (0, 4)][1][0]

    def run(*datasets, max_damaged=0):
        with ThreadPoolExecutor(2) as ranks:
            return [ranks.submit(read, rank, dataset, max_damaged) for rank, dataset in enumerate(datasets)]

    def reported(value):
        run.gathers += 1
        return gathered(value)

    def reduced_each(own, merge, _operation):
        return list(map(merge, *gathered(own)))

    run.gathers = 0
    monkeypatch.setattr(replica_collectives, "_reduced_each", reduced_each)
    monkeypatch.setattr(agreement, "gathered", reported)
    monkeypatch.setattr(agreement, "largest", lambda value: max(gathered(value)))
    return run


def test_a_sample_that_neither_rank_can_read_is_skipped(second_batches):
    one, other = (rank.result() for rank in second_batches(Cropped(5, 5), Cropped(5, 5), max_damaged=1))
    assert one.damaged == other.damaged == (5,) and torch.equal(one.content, other.content)
    assert second_batches.gathers == 0, "ranks that agree need no value from each other"


def test_a_sample_that_only_one_rank_can_read_stops_both(second_batches):
    for rank in second_batches(Cropped(), Cropped(5, 5), max_damaged=1):
        with pytest.raises(SampleError, match=r"ranks 0 and 1 .* cannot read \[\] and \[5\]"):
            rank.result()


@pytest.mark.parametrize("wrap", [lambda data: data, lambda data: Subset(data, range(8))])
def test_a_retried_read_at_one_rank_does_not_change_its_random_transforms(second_batches, wrap):
    one, other = (rank.result() for rank in second_batches(wrap(Cropped()), wrap(Cropped(5))))
    assert other.samples == 4 and torch.equal(one.content, other.content)


def test_transforms_with_different_generators_are_refused(second_batches):
    for rank in second_batches(*(Cropped(generator=np.random.default_rng(seed)) for seed in (0, 1))):
        with pytest.raises(ConfigError, match="got different batches"):
            rank.result()


def test_several_ranks_may_not_skip_samples_of_a_source():
    with pytest.raises(ConfigError, match="unequally many microbatches"):
        FedJob(ToldSource, ranks=2, max_damaged=1)

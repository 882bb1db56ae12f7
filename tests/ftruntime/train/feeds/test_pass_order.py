"""All replicas and restarts read one order of a stream, or the job is refused."""

import random
from collections import Counter

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from ftruntime.protocol.config import Origin
from ftruntime.protocol.errors import ConfigError
from tests.ftruntime.train.feeds.fed import FedJob

OF_0_11 = {"shards": 2, "batch": 4, "stride": 2, "carry": 1, "own_seeds": 0, "later_seeds": 0}


class Rows(IterableDataset):
    def __init__(self, shuffled):
        self.shuffled = shuffled

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(self.shuffled(self))


def by_worker_seed(rows):
    return random.Random(torch.initial_seed()).sample(range(24), 24)


def by_own_generator(rows):
    return (torch.randperm(24, generator=rows.generator) + rows.epoch).remainder(24).tolist()


@pytest.mark.parametrize("holder", ["loader", "dataset"])
def test_a_generator_that_one_replica_also_draws_from_changes_no_order(holder, tmp_path):
    generators = []

    def make():
        generators.append(generator := torch.Generator().manual_seed(0))
        if holder == "loader":
            return DataLoader(Rows(by_worker_seed), 4, num_workers=1, generator=generator)
        rows = Rows(by_own_generator)
        rows.generator = generator
        return DataLoader(rows, 4)

    job = FedJob(make, folder=tmp_path).run(2)
    list(DataLoader(range(8), generator=generators[0]))  # an evaluation
    job.run(4).close()
    assert Counter(job.values()) == dict.fromkeys(range(24), 2)


def unseeded_from(epoch, row):
    def shuffled(rows):
        first = row if rows.epoch >= epoch else 400
        return [*range(first), *random.SystemRandom().sample(range(first, 400), 400 - first)]

    return lambda: DataLoader(Rows(shuffled), 4)


@pytest.mark.parametrize(("epoch", "row", "steps"), [(1, 0, 50), (0, 40, 8)])
def test_replicas_whose_orders_part_are_refused(epoch, row, steps, tmp_path):
    job = FedJob(unseeded_from(epoch, row), folder=tmp_path)
    with pytest.raises(ConfigError, match=f"in epoch {epoch} differs.*seeded generator"):
        job.run(60)
    assert job.steps == steps


def test_a_restart_with_another_order_is_refused(tmp_path):
    job = FedJob(unseeded_from(0, 40), 1, folder=tmp_path).run(20)
    job.restart(0)
    with pytest.raises(ConfigError, match="in epoch 0 differs"):
        job.step()


def test_a_stored_job_and_one_that_accepts_any_data_are_not_compared(tmp_path, monkeypatch):
    stored = {"state": OF_0_11, "config": {"origin": Origin(1, (4, 4))}}
    assert FedJob(unseeded_from(0, 40), folder=tmp_path / "stored", **stored).run(12).steps == 12
    monkeypatch.setattr("ftruntime.train.feeds.iterated.IteratedFeed._may_differ", True)
    assert FedJob(unseeded_from(0, 40), folder=tmp_path / "any").run(12).steps == 12

"""A restart reaches its place in a custom sampler with as few listings in a late epoch as in an early one."""

import multiprocessing
import random
import weakref
from contextlib import closing
from itertools import chain, pairwise
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, Subset

from ftruntime.protocol.config import Origin
from ftruntime.train.feeds._epoch_marks import hash_of
from tests.ftruntime.train.feeds.drawn_samplers import Drawn, Example, Habits, job_of
from tests.ftruntime.train.feeds.fed import FedJob

ROWS = range(40)
LISTINGS = multiprocessing.Value("i", 0)  # forked workers count too


class ByEpoch:
    """Its epochs differ in length, and it has an attribute that differs between processes."""

    epoch = 0

    def __init__(self):
        self.name = random.SystemRandom().random()

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return len(ROWS)

    def __iter__(self):
        LISTINGS.value += 1
        return iter(self.rows())

    def rows(self):
        return random.Random(self.epoch).sample(ROWS, len(ROWS) - self.epoch % 3)


class Reseeding(ByEpoch):
    """It keeps its last order, and generators that each epoch seeds anew."""

    def rows(self):
        self.generator, self.draws = torch.Generator(), np.random.default_rng(self.epoch)
        self.order = torch.randperm(len(ROWS), generator=self.generator.manual_seed(self.epoch))
        return self.order.tolist()


class Around(ByEpoch):
    def __init__(self):
        self.sampler = DistributedSampler(ROWS, 1, 0)
        self.sampler.name = random.SystemRandom().random()

    def rows(self):
        self.sampler.set_epoch(self.epoch)
        return list(self.sampler)


class Carrying(ByEpoch):
    """It has a ``set_epoch``, which decides nothing."""

    def __init__(self):
        self.draws = random.Random(0)

    def rows(self):
        return self.draws.sample(ROWS, len(ROWS) - self.draws.randrange(3))


class LateCurriculum(ByEpoch):
    """Its first twelve orders do not show that it counts its passes."""

    passes = 0

    def rows(self):
        self.passes += 1
        return super().rows()[:: 1 if self.passes <= 12 else -1]


class Unpicklable(ByEpoch):
    def rows(self):
        self.pending = (row for row in ROWS)
        return super().rows()


@pytest.fixture(autouse=True)
def awaited_marks(monkeypatch):
    """On a busy machine a mark could still be on its way to the disk when a test restarts."""
    monkeypatch.setattr("ftruntime.checkpoints.stalled_disk.MOMENT_S", 60)


def job_at(epoch, kind, folder, replicas=1, **loader):
    job = FedJob(lambda: DataLoader(ROWS, 10, sampler=kind(), **loader), replicas, samples=10, folder=folder)
    while not job.trained or job.trained[-1].epoch < epoch:
        job.step()
    return job


def listings_of(act):
    before = LISTINGS.value
    act()
    return LISTINGS.value - before


def restart_and_step(job, replica=0):
    for feed in job.feeds[replica]:
        feed.close()
    job.restart(replica)
    job.step()


def assert_plain_order(job, kind):
    sampler, rows = kind(), job.values()
    epochs = range(job.trained[-1].epoch + 2)
    assert rows == list(chain(*(sampler.set_epoch(epoch) or sampler.rows() for epoch in epochs)))[: len(rows)]


@pytest.mark.parametrize("kind", [ByEpoch, Reseeding, Around])
def test_a_restart_lists_no_more_in_a_late_epoch_than_in_an_early_one(kind, tmp_path):
    counts = []
    for epoch in (3, 300 if kind is ByEpoch else 30):
        job = job_at(epoch, kind, tmp_path / str(epoch))
        counts.append(listings_of(lambda job=job: restart_and_step(job)))
        assert_plain_order(job.run(12), kind)
    assert counts[1] <= counts[0] <= 4
    assert 0 < len(list(tmp_path.rglob("*.bookmark"))) < 25


@pytest.mark.parametrize("persistent", [False, True])
def test_workers_list_nothing(persistent, tmp_path):
    workers = {"num_workers": 1, "persistent_workers": persistent, "multiprocessing_context": "fork"}
    job_at(12, ByEpoch, tmp_path)
    with closing(
        FedJob(lambda: DataLoader(ROWS, 10, sampler=ByEpoch(), **workers), 1, 1, 10, tmp_path)
    ) as job:
        job.ledger = job.feeds[0][0]._striping.ends(480)
        assert listings_of(job.step) == 1
        assert job.trained[-1].epoch == 12


@pytest.mark.parametrize("kind", [Carrying, LateCurriculum, Unpicklable])
def test_a_sampler_that_may_carry_state_is_listed_from_its_first_epoch_and_only_once(kind, tmp_path):
    job = job_at(9, kind, tmp_path)
    assert 10 <= listings_of(lambda: restart_and_step(job)) <= 12
    assert listings_of(lambda: job.run(24)) <= 7
    assert_plain_order(job, kind)


@pytest.mark.parametrize("damage", ["deleted", "cut"])
def test_a_job_without_intact_marks_keeps_its_order_and_marks_its_epoch(damage, tmp_path):
    job = job_at(20, ByEpoch, tmp_path)
    for file in tmp_path.rglob("*.bookmark"):
        file.unlink() if damage == "deleted" else file.write_bytes(file.read_bytes()[:-1])
    assert listings_of(lambda: restart_and_step(job)) > 20
    assert listings_of(lambda: restart_and_step(job)) <= 4
    assert_plain_order(job, ByEpoch)


def test_a_rollback_begins_at_an_earlier_mark(tmp_path):
    job = job_at(50, ByEpoch, tmp_path)
    checkpoint = job.ledger, list(job.trained)
    job.run(40)
    job.ledger, job.trained = checkpoint
    assert listings_of(job.step) <= 5
    assert_plain_order(job, ByEpoch)


def test_streams_that_lag_by_several_epochs_list_each_epoch_once():
    make = lambda: DataLoader(ROWS, 10, sampler=Carrying())  # noqa: E731
    job = FedJob(make, 3, samples=10, config={"max_stream_lag": 60, "streams": 3})
    listings = listings_of(lambda: [job.step([0]) for _ in range(120)])
    epochs = [batch.epoch for batch in job.trained]
    assert max(before - after for before, after in pairwise(epochs)) > 2
    assert listings <= max(epochs) + 1
    assert len(job.feeds[0][0]._order._epochs) < max(epochs) / 2


def test_a_seek_yields_after_each_epoch_and_leaves_the_step_nothing_to_list():
    job = job_at(20, Carrying, None)
    job.restart(0)
    (feed,), plan = job.feeds[0], job.plan()
    assert not feed.is_near(plan.ranges[0], job.ledger)
    assert len(list(feed.seek(plan.ranges[0], job.ledger))) == 20
    assert listings_of(job.step) == 0
    assert feed.is_near(job.plan().ranges[0], job.ledger)


def test_a_filler_at_the_end_of_a_job_lists_nothing(tmp_path):
    job = FedJob(lambda: DataLoader(ROWS, 7, sampler=Carrying()), 1, 2, 28, epochs=9)
    assert listings_of(job.run) == 2 * 8 and not job.trained[-1].samples


def test_a_run_that_begins_in_a_late_epoch_warms_up_without_a_seek():
    old = job_at(9, Carrying, None)
    config = {"origin": Origin(old.steps, old.ledger), "streams": len(old.ledger)}
    (feed,) = FedJob(old.make, 1, samples=10, state=old.feeds[0][0].state.state_dict(), config=config).feeds[
        0
    ]
    assert not any(feed.warm_up_ledger(old.ledger))
    assert old.feeds[0][0].warm_up_ledger(old.ledger) == old.ledger


class Finite(ByEpoch):
    def rows(self):
        return [ROWS][self.epoch]


def test_a_sampler_that_raises_after_the_last_epoch_that_the_script_trains_ends_nothing():
    loader = DataLoader(ROWS, batch_sampler=BatchSampler(Finite(), 10, False), num_workers=1)
    with closing(FedJob(lambda: loader, 1, samples=10)) as job:
        assert job.run(4).values() == list(ROWS)
        with pytest.raises(IndexError):
            job.step()


def test_every_rank_of_a_sampler_that_splits_finds_the_mark_of_the_first(tmp_path, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")
    habits = Habits(ranks=2, batch=4, groups=(30, 11), evens="pads to batches")
    job = job_of(Example(habits, replicas=1, epochs=None), tmp_path).run(152)
    job.restart(0)
    listed, list_rows = [], Drawn.__iter__
    monkeypatch.setattr(Drawn, "__iter__", lambda self: listed.append(self.epoch) or list_rows(self))
    job.step()
    assert listed == [job.trained[-1].epoch] * 4 and listed[0] == 25


class Table:
    def __init__(self):
        self.values = np.zeros(len(ROWS), int)

    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        return self.values[index]


class FillsInSetEpoch(ByEpoch):
    def __init__(self, table):
        self.table = table

    def set_epoch(self, epoch):
        self.table.values[:] = epoch

    def rows(self):
        return ROWS


class FillsInIter(ByEpoch):
    __init__ = FillsInSetEpoch.__init__

    def rows(self):
        self.table.values[:] = self.epoch
        return ROWS


@pytest.mark.parametrize(
    ("kind", "workers"),
    [(FillsInSetEpoch, workers) for workers in ("none", "new", "persistent")]
    + [(FillsInIter, workers) for workers in ("none", "new")],
)
def test_a_dataset_that_the_sampler_changes_follows_the_epochs_through_a_restart(kind, workers, tmp_path):
    def make():
        options = {"num_workers": int(workers != "none"), "persistent_workers": workers == "persistent"}
        return DataLoader(table := Table(), 10, sampler=kind(table), **options)

    with closing(FedJob(make, 1, 1, 10, tmp_path, epochs=4)) as job:
        restart_and_step(job.run(9))
        assert job.run().values() == [epoch for epoch in range(4) for _ in ROWS]


class Images:
    size, epoch = 128, 0

    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        return self.size


class Resizes(ByEpoch):
    """It tells the dataset of each epoch, and enlarges the images once, at the epoch ``at``."""

    def __init__(self, subset, at):
        self.subset, self.at = subset, at

    def set_epoch(self, epoch):
        self.subset.dataset.epoch = epoch
        if epoch == self.at:
            self.subset.dataset.size = 224


@pytest.mark.parametrize(("at", "size"), [(3, 224), (99, 128)])
def test_a_restart_skips_no_epoch_that_has_changed_the_dataset_for_good(at, size, tmp_path):
    def make():
        return DataLoader(subset := Subset(Images(), ROWS), 10, sampler=Resizes(subset, at))

    job = FedJob(make, 1, 1, 10, tmp_path).run(50)
    listings = listings_of(lambda: restart_and_step(job))
    assert job.values()[-20:] == [size] * 20 and (listings <= 4) == (at == 99)


class Scheduled(ByEpoch):
    def __init__(self, images, kind):
        self.images, self.kind = images, kind

    def set_epoch(self, epoch):
        if size := {0: 64, 3: 224}.get(epoch):
            self.images.size = self.kind(size)


@pytest.mark.parametrize("kind", [int, torch.tensor])
def test_a_restart_skips_no_change_of_an_attribute_that_the_first_epoch_sets_too(kind, tmp_path):
    def make():
        return DataLoader(images := Images(), 10, sampler=Scheduled(images, kind))

    restart_and_step(job := FedJob(make, 1, 1, 10, tmp_path).run(50))
    assert job.values()[-20:] == [224] * 20


class UserSettings(dict):
    pass


class Edited:
    level = 0

    def __init__(self):
        self.rows, self.order, self.size = list(ROWS), np.arange(len(ROWS)), 64
        self.options, self.transform = {"size": 64}, SimpleNamespace(parts=[SimpleNamespace(size=64)])
        self.settings = UserSettings()
        self.proxy = weakref.proxy(self.settings)

    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        sizes = self.size + self.level + self.options["size"] + self.transform.parts[0].size
        return 10_000 * sizes + 100 * self.rows[index] + int(self.order[index])


class Edits(ByEpoch):
    def __init__(self, data, edit):
        self.data, self.edit = data, edit

    def set_epoch(self, epoch):
        if epoch:
            exec(self.edit, {"data": self.data, "epoch": epoch, "Random": random.Random})

    def rows(self):
        return ROWS


@pytest.mark.parametrize(
    "edit",
    [
        "data.size += 8",
        "data.level += 1",
        "data.rows = Random(epoch).sample(data.rows, 40)",
        "if epoch == 3: data.options['size'] = 224",
        "if epoch == 3: data.transform.parts[0].size = 224",
        "Random(epoch).shuffle(data.rows)",
        "Random(epoch).shuffle(data.order)",
    ],
)
@pytest.mark.parametrize("epochs", [None, 12], ids=["endless", "counted"])
def test_a_restart_repeats_each_change_of_the_dataset_once(edit, epochs, tmp_path):
    def make():
        return DataLoader(data := Edited(), 10, sampler=Edits(data, edit))

    restart_and_step(job := FedJob(make, 1, 1, 10, tmp_path, epochs=epochs).run(26))
    rows, plain = job.run(9).values(), make()
    assert rows == [row for epoch in range(9) for row in plain.sampler.set_epoch(epoch) or chain(*plain)]


@pytest.mark.parametrize("indices", [np.arange(600), torch.arange(600)], ids=["numpy", "torch"])
def test_indices_are_not_pickled_one_by_one(indices):
    for shaped in (
        list,
        lambda rows: [list(rows[:300]), None, list(rows[300:])],
        lambda rows: {0: list(rows)},
    ):
        assert hash_of(shaped(indices), None) == hash_of(shaped(range(600)), None)
        assert hash_of(shaped(indices), None) != hash_of(shaped(indices + 1), None)

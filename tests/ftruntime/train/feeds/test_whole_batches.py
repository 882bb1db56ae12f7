"""A sampler that splits by rank keeps the batches of its plain loop, in every epoch and through kills."""

import random
from collections import Counter
from dataclasses import replace
from itertools import chain, cycle

import pytest
from torch.utils.data import DataLoader

from fthsdp import job_size
from ftruntime.protocol.config import Origin
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import SampleRange
from ftruntime.train.feeds._whole_batches import DIGEST, WholeBatches
from tests.ftruntime.train.feeds.drawn_samplers import (
    OLD_STATE,
    Drawn,
    Example,
    Habits,
    check,
    job_of,
    loader_of,
    search,
)
from tests.ftruntime.train.feeds.fed import FedJob

UNEVEN = Habits(ranks=2, batch=4, groups=(21,), evens="pads to shares")


@pytest.fixture
def two_ranks(monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")


def rows_of(batches):
    return list(chain(*(batch.content for batch in batches if batch.samples)))


def test_drawn_samplers_keep_their_batches():
    reached = search(0, 20)
    assert len(reached) == 6, reached


def test_the_search_notices_batches_that_shift(monkeypatch):
    monkeypatch.setattr(WholeBatches, "places", lambda self, batches, start: list(chain(*batches)))
    with pytest.raises(AssertionError, match="mixes batches"):
        check(Example(UNEVEN))


def test_a_row_that_only_pads_a_share_is_trained_once(two_ranks):
    assert Counter(rows_of(job_of(Example(UNEVEN), None).run().trained)) == dict.fromkeys(range(21), 4)


def test_job_size_counts_the_steps_of_an_epoch_with_its_empty_places(two_ranks):
    habits = Habits(ranks=2, batch=4, groups=(9, 15), evens="pads to batches")
    steps = job_of(Example(habits, replicas=1, epochs=1), None).run().steps
    assert job_size(loader_of(habits, 0)).steps_per_epoch == len(list(loader_of(habits, 0))) == steps == 4


def test_a_stored_job_keeps_its_layout_up_to_the_samples_that_it_is_to_skip(two_ranks):
    example = Example(UNEVEN, replicas=1)
    old = job_of(example, None, OLD_STATE).run(1)
    skip = (SampleRange(6, 0, 8),)
    state, origin = old.feeds[0][0].state.state_dict(), Origin(old.steps, old.ledger, skip)
    new = job_of(example, None, state, origin=origin, streams=len(old.ledger))
    assert rows_of(new.feeds[0][0].reread(skip)) == rows_of(old.feeds[0][0].reread(skip)) != []


def test_a_job_of_one_rank_keeps_its_places_under_another_batch_size():
    def job(batch, **stored):
        sampler = Drawn(Habits(ranks=1, batch=1, groups=(10,)), 0)
        make = lambda: DataLoader(range(10), batch, sampler=sampler, collate_fn=tuple)  # noqa: E731
        return FedJob(make, 3, samples=12, epochs=9, **stored)

    first = job(4).run(2, random.Random(1))
    config = {"origin": Origin(first.steps, first.ledger), "streams": len(first.ledger)}
    second = job(3, state=first.feeds[0][0].state.state_dict(), config=config).run()
    assert first.trained and Counter(rows_of(first.trained + second.trained)) == dict.fromkeys(range(10), 9)


def test_drop_last_that_leaves_no_batch_is_refused(two_ranks):
    with pytest.raises(ConfigError, match=r"no batch of the sampler Drawn .* lower batch_size 4"):
        job_of(Example(Habits(ranks=2, batch=4, groups=(6,), drop_last=True)), None)


def test_a_stored_job_whose_drop_last_leaves_no_batch_in_an_epoch_continues(two_ranks):
    example = Example(Habits(ranks=2, batch=4, groups=(6,), drop_last=True), replicas=1)
    first = job_of(example, None, OLD_STATE).run(1)
    stored = continuing(first)
    second = job_of(example, None, stored["state"], **stored["config"]).run()
    assert Counter(rows_of(first.trained + second.trained)) == dict.fromkeys(range(6), 4)


class ByBatches:
    """Pads 50 rows to a batch for each rank, and deals out batches. Its order is the same for any ranks."""

    epoch = 0

    def __init__(self, rank, ranks, batch):
        self.rank, self.num_replicas, self.batch = rank, ranks, batch

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return (50 + self.padding()) // self.num_replicas

    def padding(self):
        return -50 % (self.batch * self.num_replicas)

    def __iter__(self):
        rows = random.Random(self.epoch).sample(range(50), 50)
        rows += rows[: self.padding()]
        batches = [rows[at : at + self.batch] for at in range(0, len(rows), self.batch)]
        return chain(*batches[self.rank :: self.num_replicas])


class PaddedOnce(ByBatches):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.extra = super().padding()

    def padding(self):
        return self.extra


@pytest.fixture
def job_with(monkeypatch):
    def job(kind, ranks, batch=4, after=None):
        monkeypatch.setenv("WORLD_SIZE", str(ranks))
        samplers = (kind(rank, ranks, batch) for rank in cycle(range(ranks)))
        make = lambda: DataLoader(range(50), batch, sampler=next(samplers), collate_fn=tuple)  # noqa: E731
        return FedJob(make, 1, ranks, 48, epochs=8, **continuing(after) if after else {})

    return job


def continuing(job):
    config = {"origin": Origin(job.steps, job.ledger), "streams": len(job.ledger)}
    return {"state": job.feeds[0][0].state.state_dict(), "config": config}


@pytest.mark.parametrize(("before", "after", "same_data"), [(4, 3, True), (3, 4, True), (4, 3, False)])
def test_a_job_keeps_its_batches_with_other_ranks(job_with, before, after, same_data):
    first = job_with(ByBatches, before).run(7)
    if not same_data:
        first.feeds[0][0].state.values.update({"order": 0, DIGEST: 0})
    second = job_with(ByBatches, after, after=first).run()
    whole = job_with(ByBatches, before).run()
    found, expected = (
        Counter((one.epoch, one.content) for one in trained if one.samples)
        for trained in (first.trained + second.trained, whole.trained)
    )
    assert second.trained and found == expected


@pytest.mark.parametrize(("kind", "ranks", "batch"), [(PaddedOnce, 3, 4), (ByBatches, 4, 2)])
def test_a_sampler_that_cannot_list_the_jobs_batches_is_refused(job_with, kind, ranks, batch):
    first = job_with(kind, 4).run(7)
    with pytest.raises(ConfigError, match="give it 4 data-parallel ranks in a replica and batch_size 4"):
        job_with(kind, ranks, batch, after=first)


def test_a_batch_keeps_a_padding_row_rather_than_have_a_single_row(two_ranks):
    habits = Habits(ranks=2, batch=8, groups=(35,), evens="pads to shares")
    assert [one.samples for one in job_of(Example(habits, 1, epochs=1), None).run().trained] == [8] * 4 + [
        2,
        2,
    ]
    check(Example(habits))


def test_drop_last_that_is_turned_on_later_is_reported_once(two_ranks, monkeypatch):
    monkeypatch.setattr("ftruntime.train.feeds.indexed.say", (said := []).append)
    first = job_of(Example(UNEVEN), None).run(1)
    stored = continuing(first)
    job_of(Example(replace(UNEVEN, drop_last=True)), None, stored["state"], **stored["config"])
    (line,) = said
    assert "drop_last=True is ignored" in line and "start a new job" in line


@pytest.mark.parametrize("change", [{"batch": 3}, {"drop_last": True}])
def test_a_job_that_begins_anew_with_other_batches_counts_its_epochs_again(change):
    habits = Habits(ranks=1, batch=4, groups=(10,))
    first = job_of(Example(habits), None)
    second = job_of(Example(replace(habits, **change)), None)
    assert first.feeds[0][0].state.counted.keys() != second.feeds[0][0].state.counted.keys()

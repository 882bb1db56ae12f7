"""A sampler that splits by rank keeps the batches of its plain loop, in every epoch and through kills."""

import random
from collections import Counter
from itertools import chain

import pytest
from torch.utils.data import DataLoader

from fthsdp import job_size
from ftruntime.protocol.config import Origin
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import SampleRange
from ftruntime.train.feeds._whole_batches import WholeBatches
from tests.data.drawn_samplers import OLD_STATE, Drawn, Example, Habits, check, job_of, loader_of, search
from tests.data.fed import FedJob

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

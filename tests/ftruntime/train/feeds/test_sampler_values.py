"""The weights or indices that a script gives its sampler act from the next epoch, as in a plain loop."""

import random
from collections import Counter

import pytest
import torch
from torch.utils.data import DataLoader, SubsetRandomSampler, WeightedRandomSampler

from ftruntime.protocol.config import Origin
from ftruntime.protocol.errors import ConfigError
from tests.ftruntime.train.feeds.fed import FedJob


class OwnSubset(SubsetRandomSampler):
    pass


class Shuffling(SubsetRandomSampler):
    def __iter__(self):
        random.shuffle(self.indices)
        return iter(self.indices)


def rows_in(epoch):
    return list(range(24 * epoch, 24 * epoch + 24))


def weights_in(epoch):
    return (torch.arange(96) // 24 == epoch).double()


def assign(sampler, epoch):
    if isinstance(sampler, WeightedRandomSampler):
        sampler.weights = weights_in(epoch)
    else:
        sampler.indices = rows_in(epoch)


def in_place(sampler, epoch):
    if isinstance(sampler, WeightedRandomSampler):
        sampler.weights.copy_(weights_in(epoch))
    else:
        getattr(sampler, "indices", sampler)[:] = rows_in(epoch)


SAMPLERS = {
    "weights": lambda: WeightedRandomSampler(weights_in(0), 24, replacement=False),
    "indices": lambda: SubsetRandomSampler(rows_in(0)),
    "own": lambda: OwnSubset(rows_in(0)),
    "list": lambda: rows_in(0),
}


class Loop(FedJob):
    """Calls ``at_top(sampler, epoch, replica)`` between a step's start and its first batch."""

    def __init__(self, sampler, at_top, workers=None, **options):
        self.at_top = at_top
        super().__init__(lambda: DataLoader(range(96), 4, sampler=sampler(), **workers or {}), **options)

    def step(self, present=None, commit=True):
        plan, batches = self.plan(present), []
        for replica, ranges in plan.ranges_by_replica().items():
            (feed,) = self.feeds[replica]
            own = feed.batches(ranges, plan)
            self.at_top(feed._loader.sampler, own[0].epoch, replica)
            feed.refresh()
            batches += own
        if commit:
            self.ledger, self.steps = plan.result().ledger, self.steps + 1
            self.trained += batches


@pytest.mark.parametrize(
    ("name", "change"),
    [*((name, in_place) for name in SAMPLERS), *((name, assign) for name in SAMPLERS if name != "list")],
)
def test_each_epoch_trains_its_own_rows_despite_failures(name, change, tmp_path):
    at_top = lambda sampler, epoch, replica: change(sampler, epoch)  # noqa: E731
    job = Loop(SAMPLERS[name], at_top, folder=tmp_path, epochs=4, config={"batch": "constant"})
    assert Counter(job.run(99, random.Random(1)).values()) == dict.fromkeys(range(96), 1)


@pytest.mark.parametrize("persistent", [False, True])
def test_a_change_within_an_epoch_waits_for_the_next_also_in_workers(persistent):
    def at_top(sampler, epoch, replica):
        in_place(sampler, int(job.steps > 1))

    job = Loop(SAMPLERS["indices"], at_top, {"num_workers": 1, "persistent_workers": persistent}, replicas=1)
    job.run(12).close()
    assert [sorted(job.values()[at : at + 24]) for at in (0, 24)] == [rows_in(0), rows_in(1)]


@pytest.mark.parametrize("name", ["indices", "own"])
def test_another_length_is_refused(name):
    def at_top(sampler, epoch, replica):
        sampler.indices = range(24 + 8 * epoch)

    job = Loop(SAMPLERS[name], at_top)
    with pytest.raises(ConfigError, match=r"length of its sampler in epoch 1.*set_epoch"):
        job.run(9)
    assert job.steps == 3


def test_indices_that_only_one_replica_sets_are_refused(tmp_path):
    job = Loop(SAMPLERS["indices"], lambda one, epoch, replica: assign(one, epoch * replica), folder=tmp_path)
    with pytest.raises(ConfigError, match=r"in epoch 1 differs.*from step\.epoch"):
        job.run(9)


def test_what_a_sampler_does_to_itself_in_one_replica_is_not_followed(tmp_path):
    job = Loop(lambda: Shuffling(rows_in(0)), lambda one, _, replica: replica or list(one), folder=tmp_path)
    assert Counter(job.run(9).values()) == dict.fromkeys(range(24), 3)


def test_first_values_that_a_sampler_never_uses_may_differ_between_replicas(tmp_path):
    class Redrawing(SubsetRandomSampler):
        def __iter__(self):
            self.indices = random.sample(range(24), 24)
            return iter(self.indices)

    job = Loop(lambda: Redrawing(random.sample(range(24), 24)), lambda *given: None, folder=tmp_path)
    assert Counter(job.run(9).values()) == dict.fromkeys(range(24), 3)


def test_a_stored_job_keeps_its_first_indices():
    order = FedJob(lambda: DataLoader(range(96), 4, sampler=SAMPLERS["indices"]())).feeds[0][0].state.values
    state = {name: order[name] for name in ("block", "order", "total")}
    stored = {"state": state, "config": {"origin": Origin(0, (0,) * 16)}}
    job = Loop(SAMPLERS["indices"], lambda sampler, epoch, replica: assign(sampler, epoch), **stored)
    assert Counter(job.run(6).values()) == dict.fromkeys(range(24), 2)

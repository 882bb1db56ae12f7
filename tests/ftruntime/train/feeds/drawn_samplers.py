"""Draws samplers that split by rank, trains them through kills, and compares batches with the plain loop's.

``test_whole_batches.py`` runs a few seeded examples. To search for longer::

    python -m tests.ftruntime.train.feeds.drawn_samplers --minutes 10 --seed 1
"""

import argparse
import os
import random
import tempfile
import time
from collections import Counter
from dataclasses import dataclass, replace
from itertools import chain, count, cycle
from pathlib import Path
from unittest import mock

from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st
from torch.utils.data import DataLoader

from ftruntime.protocol.config import Origin
from ftruntime.protocol.ledger import exhausted
from tests.ftruntime.train.feeds.fed import FedJob

OLD_STATE = {"block": 0, "order": 1, "total": 0}  # without a layout, as in a job that release 0.10 began


@dataclass(frozen=True)
class Habits:
    """What a sampler does.

    groups:   the number of rows in each group. The sampler lists one group after the other
    evens:    what it does if a group's rows do not fill the ranks' shares, or their batches
    splits:   whether a rank gets every n-th row of a group, a block of them, or every n-th batch
    depends:  what decides an epoch: ``set_epoch``, a generator that runs on, or ``set_epoch`` and, from the
              fourth pass on, the number of passes
    grows:    whether its first epochs lack a few rows
    """

    ranks: int
    batch: int
    groups: tuple[int, ...]
    evens: str = "nothing"
    splits: str = "rows"
    depends: str = "epoch"
    grows: bool = False
    yields_batches: bool = False
    drop_last: bool = False


@dataclass(frozen=True)
class Example:
    """A job with a sampler. One that ``began_earlier`` has so many steps in the order of release 0.10."""

    habits: Habits
    replicas: int = 3
    accumulation: int = 1
    batch: str = "elastic"
    epochs: int = 4
    faults: int = 0
    began_earlier: int = 0


class Drawn:
    def __init__(self, habits, rank):
        self.habits, self.rank, self.num_replicas = habits, rank, habits.ranks
        self.epoch, self.passes, self.draws = 0, 0, random.Random(7)

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return sum(self.habits.groups) // self.num_replicas

    def __iter__(self):
        habits = self.habits
        self.passes += habits.depends == "passes"
        key = self.epoch + 100 * self.passes * (self.passes > 3)
        draws = self.draws if habits.depends == "generator" else random.Random(key)
        share, first = [], 0
        for size in habits.groups:
            rows = draws.sample(range(first, first + size), size)
            first += size
            if habits.grows:
                del rows[max(self.num_replicas * habits.batch, size - 3 + self.epoch) :]
            share += self._split(self._evened(rows))
        if habits.yields_batches:
            return iter(share)
        return chain.from_iterable(share)

    def _evened(self, rows):
        action, _, unit = self.habits.evens.partition(" to ")
        unit = self.num_replicas * (self.habits.batch if unit == "batches" else 1)
        if action == "pads":
            return rows + rows[: -len(rows) % unit]
        return rows[: len(rows) - len(rows) % unit] if action == "drops" else rows

    def _split(self, rows):
        size, ranks = self.habits.batch, self.num_replicas
        if self.habits.splits == "batches":
            return [rows[at : at + size] for at in range(0, len(rows), size)][self.rank :: ranks]
        block = rows[len(rows) * self.rank // ranks : len(rows) * (self.rank + 1) // ranks]
        own = block if self.habits.splits == "blocks" else rows[self.rank :: ranks]
        return [own[at : at + size] for at in range(0, len(own), size)]


@st.composite
def examples(draw):
    ranks, batch = draw(st.sampled_from([2, 3, 1])), draw(st.sampled_from([2, 3, 4, 1]))
    habits = Habits(
        ranks,
        batch,
        groups=tuple(draw(st.lists(st.integers(ranks * batch, 3 * ranks * batch), min_size=1, max_size=3))),
        evens=draw(
            st.sampled_from(
                ["pads to batches", "pads to shares", "drops to batches", "drops to shares", "nothing"]
            )
        ),
        splits=draw(st.sampled_from(["rows", "blocks", "batches"])),
        depends=draw(st.sampled_from(["epoch", "generator", "passes"])),
        grows=draw(st.booleans()),
        yields_batches=draw(st.sampled_from([False, False, True])),
        drop_last=draw(st.booleans()),
    )
    return Example(
        habits,
        replicas=draw(st.sampled_from([3, 2, 1])),
        accumulation=draw(st.integers(1, 2)),
        batch=draw(st.sampled_from(["elastic", "constant"])),
        epochs=draw(st.integers(2, 9)),
        faults=draw(st.integers(0, 1 << 16)),
        began_earlier=draw(st.sampled_from([0, 0, 0, 1, 3, 7])) if ranks > 1 else 0,
    )


def loader_of(habits, rank):
    rows, sampler = range(sum(habits.groups)), Drawn(habits, rank)
    if habits.yields_batches:
        return DataLoader(rows, batch_sampler=sampler, collate_fn=tuple)
    return DataLoader(rows, habits.batch, sampler=sampler, drop_last=habits.drop_last, collate_fn=tuple)


def plain_loop(habits, epochs):
    """Return the batches of all ranks in each epoch."""
    found = [[] for _ in range(epochs)]
    for rank in range(habits.ranks):
        loader = loader_of(habits, rank)
        for epoch in range(epochs):
            (loader.batch_sampler if habits.yields_batches else loader.sampler).set_epoch(epoch)
            found[epoch] += loader
    return found


def has_equal_shares(habits):
    """Return whether padding gives two neighbouring ranks the same rows, as if the rank were ignored."""
    shares = [set(chain(*loader_of(replace(habits, drop_last=False), rank))) for rank in range(habits.ranks)]
    return habits.ranks > 1 and any(shares[rank - 1] == own for rank, own in enumerate(shares))


def job_of(example, folder, state=None, **config):
    habits = example.habits
    ranks = cycle(range(habits.ranks))
    samples = habits.ranks * example.accumulation * (1 if habits.yields_batches else habits.batch)
    return FedJob(
        lambda: loader_of(habits, next(ranks)),
        example.replicas,
        habits.ranks,
        samples,
        folder,
        state,
        {"batch": example.batch, **config},
        epochs=example.epochs,
    )


def assert_keeps_batches(trained, plain, habits):
    """Only rows that pad may be missing, and none of them if the plain loop has full batches alone. One
    stays only so that its batch does not have a single row."""
    for batch in trained:
        assert any(set(batch) <= set(one) for one in plain), f"{batch} mixes batches of {plain}"
    rows, plain_rows = Counter(chain(*trained)), Counter(chain(*plain))
    assert rows.keys() == plain_rows.keys() and rows <= plain_rows
    is_full = not habits.yields_batches and {len(batch) for batch in plain} == {habits.batch} != {1}
    if is_full or habits.ranks == 1 or max(plain_rows.values()) == 1:
        assert Counter(trained) == Counter(plain)
    elif not habits.yields_batches:
        assert Counter(batch for batch in trained if len(batch) == 1) <= Counter(plain), "a single row"
        size = sum(habits.groups)
        if len(plain_rows) == size and plain_rows.total() < size + habits.ranks * habits.batch:
            assert rows.total() - size <= sum(len(batch) == 2 for batch in trained), "padding is trained"


@mock.patch("ftruntime.checkpoints.stalled_disk.MOMENT_S", 60)  # so that no mark is still being written
def check(example):
    """Train ``example``, and assert that it keeps its batches. Return the situations that it has reached."""
    habits, faults = example.habits, random.Random(example.faults)
    with tempfile.TemporaryDirectory() as name, mock.patch.dict(os.environ, WORLD_SIZE=str(habits.ranks)):
        folder, trained, first_whole = Path(name), [], 0
        if has_equal_shares(habits):  # a real job is refused if its ranks' orders differ
            assert len({feed._order.name for feed in job_of(example, None).feeds[0]}) > 1
            return ["refused, since two shares are equal"]
        if example.began_earlier:
            old = job_of(example, folder, OLD_STATE).run(example.began_earlier, faults)
            order = old.feeds[0][0]._order
            first_whole = 1 + max((order.epoch_of(n) for b in old.trained for n in b.numbers), default=-1)
            resumed = {"origin": Origin(old.steps, old.ledger), "streams": len(old.ledger)}
            job, trained = job_of(example, folder, old.feeds[0][0].state.state_dict(), **resumed), old.trained
        else:
            job = job_of(example, folder)
        with mock.patch.object(job, "restart", wraps=job.restart) as restart:
            trained += job.run(10_000, faults).trained
        assert exhausted(job.ledger, job.config.stream_ends)
        earlier = job_of(example, None, OLD_STATE) if first_whole else None
    trained = [batch for batch in trained if batch.samples]
    plain = plain_loop(habits, example.epochs)
    for epoch in range(first_whole, example.epochs):
        assert_keeps_batches([one.content for one in trained if one.epoch == epoch], plain[epoch], habits)
    if first_whole:  # the epochs that it has begun keep their rows
        order = earlier.feeds[0][0]._order
        items = [item for epoch, item in map(order.locate, range(order.total(first_whole)))]
        kept = Counter(chain(*items) if habits.yields_batches else items)
        rows = Counter(chain(*(batch.content for batch in trained if batch.epoch < first_whole)))
        if habits.drop_last and first_whole == example.epochs:  # the job's last batch may be short
            assert rows <= kept and kept.total() - rows.total() < habits.batch
        else:
            assert rows == kept
    reached = {
        "a kill": restart.called,
        "a short batch": any(len(batch) < habits.batch for batch in plain[-1]),
        "padding": max(Counter(chain(*plain[-1])).values()) > 1,
        "a batch sampler": habits.yields_batches,
        "a change of layout": 0 < first_whole < example.epochs,
    }
    return [situation for situation, is_reached in reached.items() if is_reached]


def search(number, size):
    """Check ``size`` examples of the seed ``number``, and count them and the situations that they reach."""
    reached = Counter()

    @seed(number)
    @settings(max_examples=size, deadline=None, database=None, suppress_health_check=list(HealthCheck))
    @given(examples())
    def keeps_its_batches(example):
        reached.update(["examples", *check(example)])

    keeps_its_batches()
    return reached


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--seed", type=int, default=0)
    arguments, total = parser.parse_args(), Counter()
    end_s = time.monotonic() + 60 * arguments.minutes
    for number in count(arguments.seed << 20):
        total += search(number, 100)
        print(", ".join(f"{situation}: {times}" for situation, times in total.items()), flush=True)
        if time.monotonic() > end_s:
            break

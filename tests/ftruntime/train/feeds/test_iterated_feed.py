"""Iterable data: no batch is lost or repeated, and a restart reads little again."""

import itertools
import multiprocessing
import os
import random
import re
from collections import Counter

import pytest
from torch.utils.data import DataLoader, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from ftruntime.protocol.config import Origin
from ftruntime.protocol.errors import ConfigError
from ftruntime.system import formats
from ftruntime.train.feeds import SampleError, Sharded, feed_of
from tests.ftruntime.train.feeds.fed import FedJob

pytestmark = pytest.mark.filterwarnings("ignore:.*set_vital")


class Counting(IterableDataset):
    """Each ``shards``-th number below ``size``. ``lost``: samples that restoring the state drops."""

    def __init__(self, shard=0, shards=1, size=10**6, lost=0, reads=None):
        self.numbers, self.done, self.lost = range(shard, size, shards), 0, lost
        self.reads = [] if reads is None else reads

    def __iter__(self):
        for number in self.numbers[self.done :]:
            self.done += 1
            self.reads.append(number)
            yield number

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.done = state["done"] + self.lost


def sharded(kind=StatefulDataLoader, workers=0, **options):
    def make(shard, shards):
        return kind(Counting(shard, shards, **options), batch_size=2, num_workers=workers)

    return lambda: Sharded(make, 2, bookmark_every=3)


@pytest.mark.parametrize("batch", ["elastic", "constant"])
@pytest.mark.parametrize("options", [{}, {"lost": 1}, {"kind": DataLoader}], ids=str)
def test_each_shard_is_trained_without_gap_or_repeat_despite_failures(options, batch, tmp_path):
    job = FedJob(sharded(size=120, **options), 3, 2, 8, tmp_path, config={"batch": batch})
    job.run(24, random.Random(3))
    shards = [itertools.islice(itertools.cycle(range(s, 120, 6)), job.ledger[s // 2] // 2) for s in range(6)]
    assert sorted(job.values()) == sorted(itertools.chain(*shards))
    assert max(batch.epoch for batch in job.trained) >= 1


def test_samples_are_read_once_and_a_restart_begins_at_a_bookmark(tmp_path):
    reads, trial = [], [0, 1]
    job = FedJob(sharded(reads=reads), 1, folder=tmp_path).run(100)
    for batch in job.step(commit=False):
        batch.content.zero_()  # a script may change its batches
    assert job.run(1).values() == list(range(404)) and reads == [0, 1, 0, 1, *trial, *range(404)]
    assert len(list(tmp_path.rglob("*.bookmark"))) <= 14
    next(tmp_path.rglob("201.bookmark")).write_bytes(b"")
    reads.clear()
    job.restart(0)
    assert job.run(1).values() == list(range(408)) and reads == [0, 1, 0, 1, *range(396, 408)]
    next(tmp_path.rglob("201.bookmark")).write_bytes(formats.header(5))
    with pytest.raises(ConfigError, match="format 5 is newer"):
        job.restart(0)
        job.step()


@pytest.mark.slow
def test_the_state_of_workers_is_restored_and_they_outlast_a_notice(tmp_path, capfd):
    job = FedJob(sharded(workers=1), 1, folder=tmp_path).run(5)
    before = set(multiprocessing.active_children())
    job.restart(0)
    job.step(commit=False)
    (worker,) = set(multiprocessing.active_children()) - before
    assert os.system(f"kill -TERM {worker.pid}") == 0
    assert job.run(15).values() == list(range(80)) and "fthsdp" not in capfd.readouterr().err
    job.close()


@pytest.mark.slow
@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
@pytest.mark.parametrize("size", [3, 21, 701])
def test_a_whole_loader_is_trained_as_its_plain_loop_despite_failures(kind, size, tmp_path, capfd):
    job = FedJob(lambda: kind(Counting(size=size), 2), 3, 1, 16, tmp_path, config={"batch": "constant"})
    job.run(16).restart(1)
    job.run(8, random.Random(3))
    plain = itertools.cycle(batch.tolist() for batch in DataLoader(Counting(size=size), 2))
    trained = [batch.content.tolist() for batch in job.trained]
    assert sorted(trained) == sorted(itertools.islice(plain, len(trained)))
    assert sum(batch.samples for batch in job.trained) == len(job.values())
    assert list(tmp_path.rglob("300.bookmark"))
    said = capfd.readouterr().err
    assert "each of 3 shards reads all" in said and "begins again" not in said


def test_a_job_of_an_earlier_release_keeps_the_shards_that_its_ledger_counts():
    stored = {"state": {"shards": 2, "batch": 2}, "config": {"origin": Origin(1, (4, 4))}}
    job = FedJob(lambda: DataLoader(Counting(size=10), 2), **stored).run(1)
    assert job.values() == [8, 9, 0, 1, 2, 3, 6, 7]


def unequal(sizes, kind=StatefulDataLoader, wait=None, **options):
    """Shard s has ``sizes[s]`` rows, whose numbers leave the rest s."""

    def make(shard, shards):
        return kind(Counting(shard, shards, sizes[shard] * shards, **options), batch_size=2)

    return lambda: Sharded(make, 2, bookmark_every=3, wait=wait)


@pytest.mark.parametrize("batch", ["elastic", pytest.param("constant", marks=pytest.mark.slow)])
@pytest.mark.parametrize("notes", [pytest.param(False, marks=pytest.mark.slow), True])
@pytest.mark.parametrize("options", [{}, {"lost": 2}, {"kind": DataLoader}], ids=str)
def test_unequal_shards_give_each_row_once_in_an_epoch_despite_failures(options, notes, batch, tmp_path):
    sizes = (8, 22, 1, 13, 21, 8)
    folder = tmp_path if notes else None
    job = FedJob(unequal(sizes, **options), 3, 2, 8, folder, config={"batch": batch})
    job.run(40, random.Random(3))
    expected = []
    for shard, size in enumerate(sizes):
        for number in range(job.ledger[shard // 2] // 4):
            epoch, offset = divmod(number, 11)
            expected += [(epoch, row * 6 + shard) for row in range(size)[2 * offset : 2 * offset + 2]]
    trained = [(one.epoch, row) for one in job.trained if one.samples for row in one.content.tolist()]
    assert sorted(trained) == sorted(expected) and min(job.ledger) > 2 * 11 * 4


def test_a_shard_that_waits_reads_another_from_its_bookmark_and_says_so(tmp_path, capfd):
    reads = []
    job = FedJob(unequal((40, 400), reads=reads), samples=2, folder=tmp_path).run(20)
    reads.clear()
    job.run(1)
    assert min(reads) == 73 and "shard 0 of 2 ends after 20 batches and waits" in capfd.readouterr().err
    job.run(100)
    reads.clear()
    job.restart(0)
    assert [batch.samples for batch in job.step()] == [0, 2] and len(reads) < 30


def test_a_shard_whose_length_has_changed_is_refused(tmp_path):
    FedJob(unequal((4, 6)), folder=tmp_path).run(2)
    with pytest.raises(ConfigError, match=r"shard 0 has ended after \d batches, and at another time after"):
        FedJob(unequal((6, 6)), folder=tmp_path).run(2)


@pytest.mark.parametrize("wait", [None, False], ids=["a job of an earlier release", "wait=False"])
def test_shards_that_begin_again_alone_are_announced_once_for_each_length(wait, tmp_path, capfd):
    stored = {"state": {"shards": 3, "batch": 2}, "config": {"origin": Origin(1, (4, 4, 4))}}
    job = FedJob(unequal((8, 6, 6), wait=wait), 3, folder=tmp_path, **stored if wait is None else {}).run(3)
    said = re.findall(r"shard (\d) of 3 ends after (\d) batches and begins again", capfd.readouterr().err)
    assert sorted(said) == [("0", "4"), ("1", "3")] and len(job.values()) == 36
    assert list(tmp_path.rglob("1-of-3*/3.bookmark"))


@pytest.mark.parametrize(("wait", "times"), [(None, 1), (True, 0), (False, 0)])
def test_a_loop_without_fillers_is_told_before_its_first_step_that_shards_do_not_wait(
    wait, times, monkeypatch, capfd
):
    monkeypatch.setattr("ftruntime.train.feeds.feed.Feed.takes_fillers", False)
    FedJob(unequal((8, 4), wait=wait))
    assert capfd.readouterr().err.count("begins again alone") == times


def test_a_web_loader_is_trained_as_its_plain_loop():
    class Pipeline(IterableDataset):
        """Has the one attribute of WebDataset's loader by which it is known."""

        def __init__(self):
            self.pipeline = [DataLoader(Counting(size=11), 2)]

        def __iter__(self):
            return iter(self.pipeline[0])

    job = FedJob(Pipeline, samples=6).run(1)
    assert sorted(job.values()) == list(range(11)) and sum(one.samples for one in job.trained) == 11


def test_data_that_changed_is_refused(tmp_path):
    job = FedJob(lambda: Sharded(lambda *_: range(99), 1, 3), 1, folder=tmp_path).run(2)
    job.make = lambda: Sharded(lambda *_: range(0, 99, 2), 1, 3)
    job.restart(0)
    with pytest.raises(ConfigError, match="batch 6 of shard 0 of 1 differs"):
        job.step()


@pytest.mark.parametrize(
    ("make", "error", "message"),
    [
        (lambda shard, shards: range(9), ConfigError, "same first batch"),
        (lambda shard, shards: [random.SystemRandom().random()], ConfigError, "fixed seed"),
        (lambda shard, shards: range(shard, 1), ConfigError, "shard 1 of 2 has no batch"),
        (lambda shard, shards: (1 / n for n in (shard + 1, 0)), SampleError, "batch 1 of shard 0 .*ZeroDiv"),
    ],
)
def test_loaders_that_would_train_wrongly_are_refused(make, error, message):
    with pytest.raises(error, match=message):
        FedJob(lambda: Sharded(make, 1)).run(1)


def test_a_checkpoint_continues_on_fewer_replicas_but_not_on_other_shards():
    first = FedJob(sharded()).run(3)
    resumed = {
        "state": first.feeds[0][0].state.state_dict(),
        "config": {"origin": Origin(3, first.ledger), "streams": 2},
    }
    assert sorted(FedJob(sharded(), 1, **resumed).run(2).values()) == list(range(24, 32))
    with pytest.raises(ConfigError, match="read 2 shards"):
        FedJob(sharded(), 2, 2, **resumed)


@pytest.mark.slow
def test_hugging_face_streams_are_sharded_and_resumed(tmp_path):
    import datasets
    from datasets.distributed import split_dataset_by_node

    table = datasets.Dataset.from_dict({"id": range(480), "tokens": [[i, 1, 2] for i in range(480)]})
    job = FedJob(lambda: DataLoader(table.with_format("torch"), 64), samples=64, epochs=1).run()
    job.close()
    assert job.values("tokens") == list(table["tokens"])

    stream = table.to_iterable_dataset(4).shuffle(seed=1, buffer_size=16).with_format("torch")
    job = FedJob(lambda: StatefulDataLoader(stream, 2), samples=20, folder=tmp_path).run(11)
    assert list(tmp_path.rglob("200.bookmark"))
    job.restart(1)
    assert Counter(job.run(13).values("id")) == dict.fromkeys(range(480), 2)
    uneven = table.to_iterable_dataset(2).filter(lambda row: row["id"] < 280)  # files of 240 and 40 rows
    job = FedJob(lambda: DataLoader(uneven, 2), samples=20).run(7)
    assert sorted(job.values("id")) == list(range(280))
    with pytest.raises(ConfigError, match="already split over 2"):
        feed_of(DataLoader(split_dataset_by_node(stream, 0, 2)))

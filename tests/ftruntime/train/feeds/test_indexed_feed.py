"""Map-style data, sources and drawn batches: what is trained, how often it is read, and what is refused."""

import os
import random
import signal
import threading
import time
from collections import Counter
from contextlib import closing

import numpy as np
import pytest
import torch
from torch.utils import data as td
from torch.utils.data import DataLoader

from ftruntime.data.order import shuffled
from ftruntime.protocol.config import Origin
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import SampleRange
from ftruntime.train.feeds import Mixture, RandomBatches, Repeated, SampleError, Sharded, TokenFile, feed_of
from tests.ftruntime.train.feeds.fed import FedJob
from tests.ftruntime.train.feeds.jobs import ToldSource


class Numbers(td.Dataset):
    def __init__(self, size=37, broken=()):
        self.reads, self.broken = torch.zeros(size, dtype=torch.int64).share_memory_(), broken

    def __len__(self):
        return len(self.reads)

    def __getitem__(self, index):
        self.reads[index] += 1
        if index in self.broken:
            raise OSError("truncated\nfile")
        return index


class Augmented(Numbers):
    def __getitem__(self, index):
        return torch.tensor([torch.rand(()), random.random(), np.random.rand(), os.getpid()])


def wait_for(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_the_shuffle_is_a_stable_permutation():
    for size in (1, 2, 3, 16, 17, 1000):
        assert sorted(shuffled(i, size, 5) for i in range(size)) == list(range(size))
    assert abs(np.corrcoef(range(1000), [shuffled(i, 1000, 5) for i in range(1000)])[0, 1]) < 0.1
    assert [shuffled(i, 10**12, 5) for i in range(2)] == [50696420717, 552457420311]


@pytest.mark.parametrize("drop_last", [False, True])
def test_without_failures_the_batches_are_those_of_the_plain_loader(drop_last):
    loader = DataLoader(list(range(301)), 2, collate_fn=lambda rows: {"rows": rows}, drop_last=drop_last)
    job = FedJob(lambda: loader, ranks=2, samples=8, epochs=1).run()
    assert [batch.content for batch in job.trained if batch.samples] == list(loader)
    assert job.steps == 19
    assert job.trained[-1].samples == 0 and len(job.trained[-1].content["rows"]) == 2


ALL = list(range(37))
EVERY_SAMPLE = {
    "in order": lambda: DataLoader(ALL, 2),
    "shuffle": lambda: DataLoader(ALL, 2, shuffle=True),
    "distributed": lambda: DataLoader(ALL, 2, sampler=td.DistributedSampler(ALL, 2, 1)),
    "subset": lambda: DataLoader(range(99), 2, sampler=td.SubsetRandomSampler(ALL)),
    "weighted": lambda: DataLoader(ALL, 2, sampler=td.WeightedRandomSampler(range(1, 38), 37, False)),
    "batch sampler": lambda: DataLoader(ALL, batch_sampler=td.BatchSampler(ALL[::-1], 2, False)),
    "ready batches": lambda: DataLoader(torch.arange(37).view(37, 1), batch_size=None),
}


@pytest.mark.parametrize("batch", ["elastic", "constant"])
@pytest.mark.parametrize("kind", EVERY_SAMPLE)
def test_each_epoch_trains_each_sample_once_despite_failures(kind, batch):
    job = FedJob(EVERY_SAMPLE[kind], 3, 2, 8, epochs=6, config={"batch": batch})
    assert Counter(job.run(faults=random.Random(kind)).values()) == dict.fromkeys(ALL, 6)


def test_the_streams_of_a_replica_that_never_returns_are_finished_by_the_others():
    job = FedJob(lambda: DataLoader(range(200), 4), epochs=1, config={"max_stream_lag": 512})
    del job.feeds[1]
    assert sorted(job.run().values()) == list(range(200)) and job.steps == 50


def test_each_epoch_and_seed_has_its_own_order():
    def job(seed):
        generator = torch.Generator().manual_seed(seed)
        return FedJob(lambda: DataLoader(ALL, shuffle=True, generator=generator), epochs=2).run()

    one, other = job(1), job(2)
    assert one.values()[:37] not in (ALL, one.values()[37:], other.values()[:37])
    assert [batch.epoch for batch in one.trained] == [0] * 37 + [1] * 43
    assert one.config.digest() != other.config.digest()


def test_replicas_with_different_data_splits_get_different_digests():
    def digest(seed):
        part, _ = td.random_split(Numbers(), [30, 7], torch.Generator().manual_seed(seed))
        return FedJob(lambda: DataLoader(part)).config.digest()

    assert digest(1) == digest(1) != digest(2)


def test_a_weighted_sampler_follows_its_weights():
    loader = DataLoader(range(3), 100, sampler=td.WeightedRandomSampler([1, 0, 3], 4000))
    counts = Counter(FedJob(lambda: loader, samples=100, epochs=1).run().values())
    assert counts.total() == 4000 and counts[1] == 0 and 900 < counts[0] < 1100


def test_a_job_of_another_shape_finishes_the_epoch():
    first = FedJob(lambda: DataLoader(range(300), 2, shuffle=True), epochs=1).run(9, random.Random(1))
    config = {"origin": Origin(first.steps, first.ledger), "streams": len(first.ledger)}
    state = first.feeds[0][0].state.state_dict()
    second = FedJob(
        lambda: DataLoader(range(300), 3, shuffle=True), 3, 2, 6, state=state, config=config, epochs=1
    )
    assert first.values() and sorted(first.values() + second.run().values()) == list(range(300))


def test_a_checkpoint_past_all_epochs_of_other_data_is_refused():
    first = FedJob(lambda: DataLoader(range(300), 4)).run(20)
    config, state = {"origin": Origin(first.steps, first.ledger)}, first.feeds[0][0].state.state_dict()
    with pytest.raises(ConfigError, match="160 samples in, past the last epoch"):
        FedJob(lambda: DataLoader(ALL, 4), state=state, config=config, epochs=3)
    # Each repetition counts, so the same epochs now reach past the checkpoint.
    config["batch"] = "constant"
    assert FedJob(lambda: Repeated(DataLoader(ALL), 2), state=state, config=config, epochs=3).run().values()


def test_workers_prefetch_and_read_each_sample_once():
    dataset = Numbers(200)
    with closing(FedJob(lambda: DataLoader(dataset, 2, num_workers=1), samples=8, epochs=1)) as job:
        job.run(10)
        wait_for(lambda: dataset.reads.sum() >= 176)
        assert dataset.reads.tolist() == [1] * 176 + [0] * 24
        job.step(commit=False)
        job.step([1])
        assert sorted(job.run().values()) == list(range(200))


def test_random_transforms_depend_on_the_batch_alone_and_workers_outlast_a_notice():
    def start(worker):
        assert isinstance(td.get_worker_info().dataset, Augmented)

    workers = {"num_workers": 1, "worker_init_fn": start, "multiprocessing_context": "fork"}
    before = torch.get_rng_state(), random.getstate()
    inline = FedJob(lambda: DataLoader(Augmented(), 2), 1).run(12).values()
    with closing(FedJob(lambda: DataLoader(Augmented(), 2, **workers), 1)) as job:
        worker = int(job.run(1).values()[0][3])
        assert worker != os.getpid() and os.system(f"kill -{signal.SIGTERM:d} {worker}") == 0
        assert [row[:3] for row in job.run(11).values()] == [row[:3] for row in inline]
    assert len({value for row in inline for value in row[:3]}) == 3 * 48
    assert torch.equal(before[0], torch.get_rng_state()) and before[1] == random.getstate()


def test_damaged_samples_are_skipped_counted_and_named(capfd):
    job = FedJob(lambda: DataLoader(Numbers(16, {0, 1, 6}), 2), 1, epochs=2, max_damaged=3).run()
    assert job.values() == 2 * [i for i in range(16) if i not in (0, 1, 6)]
    assert [(b.samples, b.damaged) for b in job.trained if b.damaged] == 2 * [(0, (0, 1)), (1, (6,))]
    assert (
        capfd.readouterr().err.count("sample 6 cannot be read (OSError: truncated file): skipped, 3 of") == 1
    )


def test_damage_over_the_limit_is_raised_at_its_step_with_the_traceback_of_the_worker():
    with closing(FedJob(lambda: DataLoader(Numbers(37, {1, 9}), 4, num_workers=1), 1, max_damaged=1)) as job:
        job.run(2)
        with pytest.raises(SampleError, match=r"^sample 9 cannot be read .* max_damaged above 1$") as raised:
            job.step()
    assert "in __getitem__" in str(raised.value.__cause__)


def test_a_source_is_read_once_in_a_thread_and_not_past_the_last_step():
    class Source(ToldSource):
        def tokens(self, stream, index):
            return super().tokens(stream, index) + threading.current_thread().name.encode()

    source = Source()
    with closing(FedJob(lambda: source, 1, 2)) as job:
        for feed in job.feeds[0]:
            feed.until = 10
        job.step()
        wait_for(lambda: len(source.reads) == 12)
        assert job.step()[1].content == [b"1/1ft-data_0", b"1/3ft-data_0"]
        job.run(8)
    assert len(source.reads) == len(set(source.reads)) == 40


def test_a_damaged_sample_of_a_source_is_skipped_or_raised():
    source = ToldSource()
    source.broken = {(1, 2)}
    with closing(FedJob(lambda: source, max_damaged=1)) as job:
        assert job.step()[1][:4] == ([b"1/0", b"1/1", b"1/3"], 3, 0, ((1, 2),))
    with closing(FedJob(lambda: source)) as job, pytest.raises(SampleError, match=r"sample \(1, 2\)"):
        job.step()


def shard_of_numbers(shard, shards):
    return DataLoader(range(shard, 1000, shards), 4)


@pytest.mark.parametrize(
    "make",
    [ToldSource, lambda: DataLoader(range(1000), 4, num_workers=1), lambda: Sharded(shard_of_numbers, 4)],
    ids=["source", "workers", "iterable"],
)
def test_a_feed_that_reads_ahead_passes_the_samples_that_an_operator_skips(make):
    def train(steps, skips=()):
        with closing(FedJob(make, replicas=1, config={"streams": 1})) as job:
            job.skips = skips
            return [list(map(str, batch.content)) for batch in job.run(steps).trained]

    undisturbed = train(6)
    assert train(4, (SampleRange(0, 4, 8),)) == undisturbed[:1] + undisturbed[3:]


def test_a_mixture_keeps_its_proportions_and_uses_up_each_part_before_it_repeats():
    parts = [range(60), range(100, 130), range(200, 210)]
    values = FedJob(lambda: DataLoader(Mixture(parts, [0.2, 0.3, 0.5]), 4), epochs=3).run().values()
    assert Counter(values) == {v: n for part, n in zip(parts, (1, 3, 15), strict=True) for v in part}
    assert Counter(value // 100 for value in values[:10]) == {0: 2, 1: 3, 2: 5}


def test_each_token_of_a_file_is_a_target_once(tmp_path):
    tokens = np.arange(40_000, 40_043, dtype=np.uint16)
    tokens.tofile(tmp_path / "train.bin")
    np.save(tmp_path / "train.npy", tokens.astype(np.int32))
    for path in tmp_path.iterdir():
        job = FedJob(lambda path=path: DataLoader(TokenFile(path, 8), 2), epochs=1).run()
        assert np.array_equal(np.ravel(job.values(0)), tokens[:40])
        assert np.array_equal(np.ravel(job.values(1)), tokens[1:41])
    for arguments, message in [((43,), "43 tokens"), ((8, "uint32"), "its dtype"), ((8, "u16x"), "u16x")]:
        with pytest.raises(ConfigError, match=message):
            TokenFile(tmp_path / "train.bin", *arguments)


def test_a_token_file_that_is_written_again_stays_readable_only_with_its_content(tmp_path):
    path = tmp_path / "train.bin"
    tokens = np.arange(5000, dtype=np.uint16)
    tokens.tofile(path)
    data = TokenFile(path, 8)

    def replace(content):
        content.tofile(tmp_path / "new")
        (tmp_path / "new").replace(path)

    replace(tokens)
    assert data[1][0][0] == 8
    replace(tokens[::-1])
    with pytest.raises(OSError, match="got other content"):
        data[1]


def test_a_dataset_is_known_by_its_samples_unless_they_are_drawn_anew():
    class Items(torch.utils.data.Dataset):
        def __init__(self, make):
            self.make = make

        def __len__(self):
            return 1000

        def __getitem__(self, index):
            return self.make(index)

    def sample(make, **loader):
        return feed_of(DataLoader(Items(make), **loader)).sample(0)

    augmented = sample(lambda index: index + torch.rand(1))
    in_a_worker = sample(lambda index: index + torch.rand(1), num_workers=1, multiprocessing_context="fork")
    assert len(augmented.items() & in_a_worker.items()) == min(len(augmented), len(in_a_worker)) > 2
    assert sample(lambda index: index) != sample(lambda index: min(index, 998))
    own = np.random.default_rng()
    assert sample(lambda index: own.random()) == {}


def test_drawn_batches_differ_between_ranks_and_repeat_in_a_retry():
    job = FedJob(lambda: RandomBatches(lambda: torch.randint(1 << 40, (2,)), 2), ranks=2)
    failed = [value for batch in job.step(commit=False) for value in batch.content.tolist()]
    assert job.run(5).values()[:8] == failed and len(set(job.values())) == 40


class ByLength(td.SequentialSampler):
    def __iter__(self):
        return iter(np.random.default_rng().permutation(len(self)).tolist())


@pytest.mark.parametrize(
    ("attempt", "message"),
    [
        (lambda: feed_of("train.bin"), "TokenFile"),
        (lambda: feed_of({"train": ALL}), "one split"),
        (lambda: feed_of((ALL, ALL)), "TensorDataset"),
        (lambda: feed_of(iter(ALL)), "Sharded"),
        (lambda: feed_of(lambda: 1), "RandomBatches"),
        (lambda: feed_of(ALL), r"give DataLoader\(data, batch_size"),
        (lambda: feed_of(DataLoader([])), "no samples"),
        (lambda: feed_of(ALL, epochs=0.5), "epochs is 0.5"),
        (lambda: feed_of(ToldSource(), epochs=1), "known end"),
        (lambda: feed_of(DataLoader(ALL, sampler=ByLength(ALL))), "ByLength gives another order each time"),
        (lambda: feed_of(DataLoader(ALL, sampler=td.WeightedRandomSampler([0, 0], 2))), "weights"),
        (lambda: FedJob(lambda: RandomBatches(np.random.default_rng(0).random, 1)), "one seed"),
        (lambda: Mixture([ALL, ALL], [1]), "each of 2"),
    ],
)
def test_refusals_name_the_remedy_in_one_line(attempt, message):
    with pytest.raises(ConfigError, match=message) as raised:
        attempt()
    assert "\n" not in str(raised.value)


def test_repeated_data_gives_successive_steps_the_same_batch_whichever_replicas_train():
    make = lambda: Repeated(DataLoader(range(30), 2), 2)  # noqa: E731
    job = FedJob(make, replicas=3, epochs=1, config={"batch": "constant"})
    steps = [job.step(present) for present in ([0, 1, 2], [1], [0, 2], [0, 1, 2], [2], [0, 1])]
    samples = [sorted(int(x) for batch in step if batch.samples for x in batch.content) for step in steps]
    assert samples[::2] == samples[1::2] == [list(range(start, min(start + 12, 30))) for start in (0, 12, 24)]

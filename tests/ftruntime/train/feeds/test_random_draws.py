"""Shards draw different random numbers where a plain loop's ranks do, and the same after a restart."""

import gc
import multiprocessing
import random
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import count, product
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset, IterableDataset, get_worker_info
from torchdata.stateful_dataloader import StatefulDataLoader

from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import SampleRange
from ftruntime.train.feeds import Sharded, Share, feed_of
from ftruntime.train.feeds._shard_seeds import ShardSeeds
from ftruntime.train.feeds.content import seeded
from tests.ftruntime.train.feeds.fed import FedJob
from tests.ftruntime.train.feeds.seeded_streams import (
    BATCH,
    DRAW,
    EPOCHS,
    REPLICAS,
    ROWS,
    Stream,
    distinct,
    fed,
    opened,
    plain,
    read,
)

IN_THE_STREAM = ["make", "set_epoch", "__iter__", "first __iter__"]
ALL_DIFFERENT = [(ROWS, ROWS)] * EPOCHS
STORED = {"shards": 2, "batch": BATCH, "wait": 1, "carry": 1}  # as release 0.6 describes its stream


def drawn_streams(seed, splits, workers=""):
    """Draw a stream for each place of the seed and each split, or with workers for one split."""
    choice = random.Random(seed).choice
    places = ["script", *IN_THE_STREAM, *(["worker_init_fn", "generator"] if workers else ["nowhere"])]
    for place in places:
        for split in [choice(splits)] if workers else splits:
            draws = choice(list(DRAW))
            seeds_all = workers and place in ("script", "make", "set_epoch", "generator")
            shuffles = "" if seeds_all else choice(["", *(name for name in DRAW if name != draws)])
            yield Stream(place, draws, shuffles, split, workers)


def _rank(function, folder, rank):
    gc.freeze()
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{folder}/group", rank=rank, world_size=2)
    return function()


def at_two_ranks(folder, *call):
    with ProcessPoolExecutor(2, multiprocessing.get_context("fork")) as ranks:
        return list(ranks.map(partial(_rank, partial(*call), folder), range(2)))


def _all_fed(streams, folder):
    return [fed(stream.data, folder / str(number)) for number, stream in enumerate(streams)]


def assert_as_plain_loop(stream, samples, ranks):
    expected = plain(stream, REPLICAS * ranks)
    assert distinct(samples) == distinct(expected), stream
    if stream.split == "Sharded" and stream.place in IN_THE_STREAM and not stream.shuffles:
        assert sorted(samples)[:ROWS] == sorted(expected)[:ROWS], stream


@pytest.mark.parametrize("stream", [*drawn_streams(1, ["Sharded", "whole"])], ids=" ".join)
def test_replicas_have_as_many_different_rows_and_draws_as_the_plain_loop(stream, tmp_path):
    assert_as_plain_loop(stream, fed(stream.data, tmp_path), 1)


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["", "new", "persistent"])
def test_ranks_have_as_many_different_rows_and_draws_as_the_plain_loop(workers, tmp_path):
    streams = [
        *drawn_streams(workers, ["Sharded", "by rank"], workers),
        Stream("alike", "numpy", "python", workers=workers),
    ]
    for stream, first, second in zip(
        streams, *at_two_ranks(tmp_path, _all_fed, streams, tmp_path), strict=True
    ):
        assert_as_plain_loop(stream, first + second, 2)


@pytest.mark.slow
def test_workers_of_replicas_with_one_rank_draw_different_numbers(tmp_path, capfd):
    assert distinct(fed(Stream("script", workers="new").data, tmp_path)) == ALL_DIFFERENT
    said = capfd.readouterr().err
    assert "same numbers" not in said and said.count("another seed of torch") == 1


SHUFFLES = {
    "torch": lambda: torch.randperm(2).tolist(),
    "numpy": lambda: np.random.permutation(2).tolist(),
    "python": lambda: random.sample(range(2), 2),
}


@pytest.mark.parametrize("library", SHUFFLES)
@pytest.mark.parametrize("augments", [False, True])
def test_files_that_are_shuffled_alike_stay_apart_and_only_shared_noise_gets_a_warning(
    library, augments, capfd
):
    def make(shard, shards):
        file = SHUFFLES[library]()[shard]
        for row in range(4):
            yield {"id": torch.tensor([4 * file + row]), "noise": augments and DRAW[library]()}

    assert sorted(FedJob(lambda: Sharded(make, 1)).run(4).values("id")) == sorted(4 * [*range(8)])
    assert capfd.readouterr().err.count("seed all other draws by the shard") == augments


def _shuffles_without_a_seed(rank, ranks):
    data = Stream("alike", "", "python").data(rank, ranks)
    random.seed()
    return data


def _seeds_by_rank(rank, ranks, place="make"):
    class ByRank(Stream):
        def seed(self, place, shard):
            super().seed(place, rank)

    return ByRank(place).data(rank, ranks)


def _samples_windows(rank, ranks):
    def windows(shard, shards):
        for _ in range(ROWS // shards // BATCH):
            starts = torch.randint(1 << 40, (BATCH,))
            yield starts, starts + 1

    torch.manual_seed(1337 + rank)
    return Sharded(windows, BATCH)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "draws"), [(_shuffles_without_a_seed, 1), (_seeds_by_rank, ROWS), (_samples_windows, ROWS)]
)
def test_seeds_that_differ_only_within_a_replica_repeat_neither_rows_nor_draws(make, draws, tmp_path):
    first, second = at_two_ranks(tmp_path, fed, make, tmp_path)
    assert distinct(first + second) == [(ROWS, draws)] * EPOCHS


def _draws_in_blocks(rank, ranks):
    def noisy_rows(shard, shards):
        noise = torch.rand(ROWS // shards, dtype=torch.float64)
        yield from zip(
            (torch.arange(shard, ROWS, shards) + noise).split(BATCH), noise.split(BATCH), strict=True
        )

    torch.manual_seed(1337 + rank)
    return Sharded(noisy_rows, BATCH)


@pytest.mark.slow
def test_a_stream_that_draws_only_at_its_start_keeps_the_ranks_apart(tmp_path):
    first, second = at_two_ranks(tmp_path, fed, _draws_in_blocks, tmp_path)
    assert distinct(first + second) == ALL_DIFFERENT


@pytest.mark.slow
def test_ranks_whose_seeds_are_equal_at_the_trainer_are_told_of_their_shared_draws(tmp_path, capfd):
    at_two_ranks(tmp_path, fed, Stream("after the Trainer").data, tmp_path)
    assert capfd.readouterr().err.count("same numbers from np.random") == 1


def _first_files(library, files, augments):
    def rows(shard, shards):
        for file in sorted(range(files), key=lambda _: DRAW[library]())[shard::shards]:
            for ids in torch.arange(1000 * file, 1000 * (file + 1)).split(BATCH):
                yield ids, ids + (DRAW[library]() if augments else 0)

    def make(rank, ranks):
        Stream("script", library).run_script(rank)
        return Sharded(rows, BATCH)

    return [read(opened(make, replica), replica)[0][1] // 1000 for replica in range(REPLICAS)]


@pytest.mark.slow
@pytest.mark.parametrize("library", DRAW)
@pytest.mark.parametrize("augments", [False, True])
def test_large_files_that_are_shuffled_and_then_split_go_to_one_shard_each(library, augments, tmp_path):
    first, second = at_two_ranks(tmp_path, _first_files, library, 4, augments)
    assert sorted(first + second) == [0, 1, 2, 3]


@pytest.mark.slow
def test_a_shuffle_of_thousands_of_files_is_the_same_in_all_shards(tmp_path):
    first, second = at_two_ranks(tmp_path, _first_files, "python", 5000, False)
    with seeded():
        assert set(first + second) == set(sorted(range(5000), key=lambda _: random.random())[:4])


@pytest.mark.slow
def test_a_shard_that_seeds_its_pass_by_the_rank_is_refused_or_gets_a_warning(tmp_path, capfd):
    make = partial(_seeds_by_rank, place="__iter__")
    with pytest.raises(ConfigError, match="not by the rank"):
        at_two_ranks(tmp_path, fed, make, tmp_path)
    opened(make, 0)
    assert "same numbers from np.random" in capfd.readouterr().err


class DropsCaptions(IterableDataset):
    """Its batches seldom show its draws, so one that matches says little about the generator."""

    done = reads = 0

    def __iter__(self):
        random.seed(1)
        for row in count(self.done):
            self.done += 1
            DropsCaptions.reads += 1
            yield -1 if random.random() < 0.1 else row

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.done = state["done"]


def test_a_restart_from_a_loaders_state_repeats_rare_draws(tmp_path):
    def make(shard, shards):
        return DataLoader(DropsCaptions(), 2)

    job = FedJob(lambda: Sharded(make, 2, bookmark_every=10), 1, folder=tmp_path).run(31)
    DropsCaptions.reads = 0
    job.restart(0)
    job.run(19)
    assert DropsCaptions.reads < 120
    assert job.values() == [row for _, row in zip(range(200), DropsCaptions(), strict=False)]


class ShufflesAndDrops(DropsCaptions):
    def __iter__(self):
        for row in np.random.permutation(40)[self.done :]:
            self.done += 1
            yield -1 if random.random() < 0.3 else row
        self.done = 0


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*set_vital")
@pytest.mark.parametrize("persistent", [False, True])
def test_a_worker_resumes_its_shuffle_and_its_draws_from_the_loaders_state(persistent, tmp_path, capfd):
    def make(shard, shards):
        return StatefulDataLoader(ShufflesAndDrops(), 2, num_workers=1, persistent_workers=persistent)

    job = FedJob(lambda: Sharded(make, 2, bookmark_every=5), 1, folder=tmp_path).run(16)
    ledger = job.ledger
    job.run(10).close()
    job.restart(0)
    job.ledger = ledger
    job.run(10).close()
    assert job.values()[-40:] == job.values()[-80:-40] and "again" not in capfd.readouterr().err


def test_a_stored_job_keeps_its_draws():
    feed = opened(Stream("make").data, 1, earlier=STORED)
    expected = []
    for epoch, offset in np.ndindex(EPOCHS, ROWS // REPLICAS // BATCH):
        with seeded(epoch, offset):
            expected += np.random.random(BATCH).tolist()
    assert [draw for *_, draw in read(feed, 1)] == expected and feed.state.values == STORED


@pytest.mark.parametrize(
    ("stream", "warnings"),
    [
        (Stream("make"), 1),
        (Stream("script"), 1),
        (Stream("__iter__"), 1),
        (Stream("alike", "", "python"), 0),
        (Stream("alike", ""), 0),
        pytest.param(Stream("make", workers="new"), 1, marks=pytest.mark.slow),
        pytest.param(Stream("generator", workers="new"), 0, marks=pytest.mark.slow),
        pytest.param(Stream("worker_init_fn", workers="new"), 0, marks=pytest.mark.slow),
        pytest.param(Stream("worker_init_fn", workers="persistent"), 1, marks=pytest.mark.slow),
    ],
)
def test_a_stored_job_warns_once_if_its_shards_share_their_draws(stream, warnings, tmp_path, capfd):
    for replica in (0, 1, 0):
        opened(stream.data, replica, tmp_path, STORED).close()
    assert capfd.readouterr().err.count("begin a new job") == warnings


class Augmented(Dataset):
    def __init__(self, draws):
        self.draw = DRAW.get(draws)

    def __len__(self):
        return 64

    def __getitem__(self, index):
        self.draw = self.draw or np.random.default_rng(get_worker_info().seed).random
        return self.draw()


@pytest.mark.parametrize("draws", [*DRAW, pytest.param("its own", marks=pytest.mark.slow)])
def test_map_style_data_has_different_draws_at_all_ranks_and_replicas(draws, capfd):
    found = set()
    for replica, part in np.ndindex(2, 2):
        feed = feed_of(DataLoader(Augmented(draws), 2, num_workers=int(draws not in DRAW)))
        feed.sample(0)
        feed.open(feed.configure(JobConfig(2, 2, samples_per_step=4), 2), Share(replica, part, 2))
        for batch in feed.reread([SampleRange(replica, 0, 8)]):
            found.update(batch.content.tolist())
        feed.close()
    assert len(found) == 16
    assert ("use a global generator" in capfd.readouterr().err) == (draws not in DRAW)


@pytest.mark.slow
def test_a_collator_with_its_own_generator_draws_differently_at_all_ranks_and_replicas():
    found, noise = set(), Augmented("its own")
    for replica, part in np.ndindex(2, 2):
        feed = feed_of(DataLoader(range(64), 2, num_workers=1, collate_fn=noise.__getitem__))
        assert feed.sample(0)
        feed.open(feed.configure(JobConfig(2, 2, samples_per_step=4), 2), Share(replica, part, 2))
        found.update(batch.content for batch in feed.reread([SampleRange(replica, 0, 8)]))
        feed.close()
    assert len(found) == 8


def _unsampled_draws(workers):
    rank = dist.get_rank()
    feed = feed_of(
        DataLoader(Augmented("its own" if workers[rank] else "numpy"), 2, num_workers=workers[rank])
    )
    feed.skip_sample()
    feed.open(feed.configure(JobConfig(1, 2, samples_per_step=4), 2), Share(0, rank, 2))
    (batch,) = feed.reread([SampleRange(0, 0, 4)])
    feed.close()
    return batch.content.tolist()


@pytest.mark.slow
@pytest.mark.parametrize("workers", [(1, 1), (0, 1)])
def test_ranks_draw_differently_if_any_data_is_accepted_or_only_some_have_workers(workers, tmp_path):
    first, second = at_two_ranks(tmp_path, _unsampled_draws, workers)
    assert len({*first, *second}) == 4


@pytest.mark.parametrize("held", [multiprocessing.Queue, multiprocessing.Lock, random.SystemRandom])
def test_a_loader_that_cannot_be_copied_gets_one_line_whose_remedy_works(held):
    def make(shard=0, shards=1):
        loader = Stream("make").make(shard, shards)
        loader.dataset.held = held()
        return loader

    with pytest.raises(ConfigError, match=r"^Rows cannot be copied .*give Sharded.*$"):
        FedJob(make)
    assert sorted(FedJob(lambda: Sharded(make, BATCH)).run(4).values(0)) == list(range(ROWS))


def _openings(library, draws):
    def make(shard, shards):
        made.append(DRAW[library]() if draws else 0)
        return DataLoader(range(shard, ROWS, shards), BATCH)

    def data(rank, ranks):
        Stream("script", library).run_script(rank)
        return Sharded(make, BATCH)

    made = []
    return opened(data, 0).state.values["own_seeds"], len(made)


@pytest.mark.slow
@pytest.mark.parametrize("library", ["python", "numpy"])
def test_ranks_divide_the_trial_seeds_of_a_generator_from_which_the_stream_does_not_draw(
    library, tmp_path_factory
):
    (own, few), (same, many) = (
        at_two_ranks(tmp_path_factory.mktemp("ranks"), _openings, library, draws)[0]
        for draws in (False, True)
    )
    assert own == same != 0 and few == many - 5


GLOBALS = {"python": (random.getstate, random.setstate), "numpy": (np.random.get_state, np.random.set_state)}
ORDERS = {
    "python": [
        lambda n: random.sample(range(n), n),
        lambda n: sorted(range(n), key=lambda _: random.random()),
    ],
    "numpy": [np.random.permutation, lambda n: np.roll(range(n), np.random.randint(n))],
}


class RestoresItsGenerator(IterableDataset):
    """Shuffles its files before it splits them, which leaves no trace in the generator."""

    def __init__(self, library, order, files, is_early, shard, shards):
        self.library, self.order = library, partial(order, files)
        self.share = slice(shard, None, shards)
        self.files = self.shuffled() if is_early else None

    def shuffled(self):
        get_state, set_state = GLOBALS[self.library]
        state, files = get_state(), list(self.order())
        set_state(state)
        return files[self.share]

    def __iter__(self):
        return (1000 * file + row for file in self.files or self.shuffled() for row in range(1000))


def _choices(library, splits_itself):
    """Return the seeds that each stream gets, and those that it gets if each rank tries all seeds."""

    def choice(*stream):
        def make(shard, shards):
            return DataLoader(RestoresItsGenerator(library, *stream, shard, shards), BATCH)

        def data(rank, ranks):
            Stream("script", library).run_script(rank)
            return make(rank, ranks) if splits_itself else Sharded(make, BATCH)

        return opened(data, 0).state.values["own_seeds"]

    streams = list(product(ORDERS[library], [2, 3], [False, True]))
    chosen = [choice(*stream) for stream in streams]
    with patch.object(ShardSeeds, "_may_depend_on", return_value=True):
        return chosen, [choice(*stream) for stream in streams]


@pytest.mark.slow
@pytest.mark.parametrize("library", ORDERS)
@pytest.mark.parametrize("splits_itself", [False, True])
def test_a_shuffle_that_restores_its_generator_gets_the_seeds_of_all_trials(library, splits_itself, tmp_path):
    chosen, with_all_trials = at_two_ranks(tmp_path, _choices, library, splits_itself)[0]
    assert chosen == with_all_trials and 0 in chosen

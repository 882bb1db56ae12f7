"""Builds streams by where they seed, what they draw and how they split, and reads them in two ways."""

import random
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset

from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.ledger import SampleRange
from ftruntime.train.feeds import Sharded, Share, feed_of

REPLICAS, ROWS, BATCH, EPOCHS = 2, 32, 2, 2
SEED = {"torch": torch.default_generator.manual_seed, "numpy": np.random.seed, "python": random.seed}
DRAW = {
    "torch": lambda: torch.rand((), dtype=torch.float64).item(),
    "numpy": np.random.random,
    "python": random.random,
}


class Stream(NamedTuple):
    """``place`` is where the generator that ``draws`` gets a seed for each rank. The one that ``shuffles``
    has one seed, and orders all rows before they are split."""

    place: str
    draws: str = "numpy"
    shuffles: str = ""
    split: str = "Sharded"
    workers: str = ""

    def seed(self, place, rank, *unused):
        if place == self.place:
            is_for_workers = self.workers and place in ("script", "make", "set_epoch")
            SEED["torch" if is_for_workers else self.draws](100 + rank)

    def run_script(self, rank):
        for seed in SEED.values():
            seed(0)
        self.seed("script", rank)
        self.seed("nowhere", random.SystemRandom().getrandbits(30))

    def make(self, shard, shards):
        self.seed("make", shard)
        return DataLoader(
            (RowsWithEpoch if self.place == "set_epoch" else Rows)(self, shard, shards),
            BATCH,
            num_workers=int(bool(self.workers)),
            persistent_workers=self.workers == "persistent",
            worker_init_fn=partial(self.seed, "worker_init_fn", shard),
            generator=torch.Generator().manual_seed(100 + shard) if self.place == "generator" else None,
        )

    def data(self, rank, ranks):
        self.run_script(rank)
        if self.split == "Sharded":
            return Sharded(self.make, BATCH, bookmark_every=2)
        return self.make(rank, ranks) if self.split == "by rank" else self.make(0, 1)


class Rows(IterableDataset):
    is_seeded = False

    def __init__(self, stream, shard, shards):
        self.stream, self.shard, self.shards = stream, shard, shards

    def __iter__(self):
        stream, rows = self.stream, list(range(ROWS))
        stream.seed("__iter__", self.shard)
        if stream.place == "first __iter__" and not self.is_seeded:
            self.is_seeded = True
            stream.seed(stream.place, self.shard)
        for place in range(ROWS):  # it draws as it goes, like a shuffle buffer
            row = rows.pop(int(DRAW[stream.shuffles]() * len(rows)) if stream.shuffles else 0)
            if place % self.shards == self.shard:
                yield row, DRAW[stream.draws]() if stream.draws else 0.0


class RowsWithEpoch(Rows):
    def set_epoch(self, epoch):
        self.stream.seed("set_epoch", 10 * epoch + self.shard)


def _samples(epoch, batch):
    return [(epoch, row.item(), draw.item()) for row, draw in zip(*batch, strict=True)]


def plain(stream, ranks):
    """Return the epoch, row and draw of each sample of a plain loop with so many ranks."""
    found = []
    for rank in range(ranks):
        stream.run_script(rank)
        loader = stream.make(rank, ranks)
        for epoch in range(EPOCHS):
            if stream.place == "set_epoch":
                loader.dataset.set_epoch(epoch)
            found += [sample for batch in loader for sample in _samples(epoch, batch)]
    return found


def opened(make, replica, folder=None, earlier=None):
    rank, ranks = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
    feed = feed_of(make(rank, ranks))
    feed.part, feed.state.earlier = rank, earlier
    config = feed.configure(JobConfig(REPLICAS, ranks, samples_per_step=BATCH * ranks), ranks)
    feed.open(config, Share(replica, rank, ranks), folder)
    return feed


def read(feed, stream, start=0):
    batches = feed.reread([SampleRange(stream, start, EPOCHS * ROWS // REPLICAS - start)])
    return [sample for batch in batches for sample in _samples(batch.epoch, batch.content)]


def fed(make, folder):
    """Return this rank's samples in both replicas. The second also takes over the first one's last steps."""
    first = opened(make, 0, folder)
    samples = read(first, 0)
    second = opened(make, 1, folder, first.state.values)
    again = read(second, 0, start=ROWS - 4)
    assert again and again == samples[-len(again) :], "a restart repeats the draws"
    samples += read(second, 1)
    first.close()
    second.close()
    return samples


def distinct(samples):
    """Return the numbers of different rows and of different draws in each epoch."""
    epochs = [[sample for sample in samples if sample[0] == epoch] for epoch in range(EPOCHS)]
    return [(len({row for _, row, _ in one}), len({draw for *_, draw in one})) for one in epochs]

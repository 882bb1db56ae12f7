"""The kinds of data that recipes give to the Trainer. All of them hold the samples of ``parts``."""

import os
import random
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor
from torch.utils import data
from torch.utils.data import DataLoader, Subset

from ftruntime import train
from ftruntime.train.loop.seeking import PATIENCE_S

from . import parts
from .draws import draw
from .recipe import BATCH, RAMP, SAMPLERS, SHARDS, STREAMS, Recipe

DAMAGED_EVERY: Final = 7


class Source:
    """The samples as bytes, as the ``data`` of a Trainer."""

    def __init__(self, inputs: Tensor, targets: Tensor, batch_size: int) -> None:
        self._rows = torch.cat([inputs, targets], 1)
        self.batch_size = batch_size

    def tokens(self, stream: int, index: int) -> bytes:
        return bytes(self._rows[index * 32 + stream].tolist())


class _Samples(data.Dataset[Any]):
    """The inputs and targets, which each epoch rotates. An ``augmented`` sample has a third part, which it
    draws."""

    def __init__(self, recipe: Recipe) -> None:
        self._inputs, self._targets = parts.samples(recipe)
        self._recipe = recipe
        self._epoch = 0
        self.shift = 0

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def __len__(self) -> int:
        return len(self._inputs)

    def __getitem__(self, index: Any) -> Any:
        if self._recipe.has("damaged") and index % DAMAGED_EVERY == 3:
            raise ValueError("the sample is damaged")
        drawn = [torch.tensor(draw(), dtype=torch.float64)] if self._recipe.has("augmented") else []
        index = (index + self._epoch + self.shift) % len(self)
        return self._inputs[index], self._targets[index], *drawn


def change_with_epoch(loader: Any, epoch: int) -> None:
    """Give the sampler and the dataset the values of ``epoch``, as a curriculum does."""
    loader.sampler.weights = (torch.arange(len(loader.dataset)) % 3 != epoch % 3).double()
    loader.dataset.shift = 2 * (epoch // 2)


def _shuffled_globally(size: int) -> list[int]:
    """Return an order that depends on the global generators of torch, NumPy and Python."""
    order: list[int] = np.random.permutation(torch.randperm(size).numpy()).tolist()
    return random.sample(order, size)


class _PrivateOrders:
    """Gives a new order at each call, from generators of torch, NumPy and Python that are seeded once."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._generators = torch.Generator().manual_seed(1), np.random.default_rng(2), random.Random(3)

    def __len__(self) -> int:
        return self._size

    def __iter__(self) -> Iterator[int]:
        of_torch, of_numpy, of_python = self._generators
        order = of_numpy.permutation(torch.randperm(self._size, generator=of_torch).numpy())
        return iter(of_python.sample(order.tolist(), self._size))


class _Stream(data.IterableDataset[Any]):
    """Every ``shares``-th sample, from one that depends on the epoch."""

    def __init__(self, dataset: Any, share: int = 0, shares: int = 1) -> None:
        self._dataset = dataset
        self._indices = list(range(share, len(dataset), shares))
        self._epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def _order(self) -> list[int]:
        first = 5 * self._epoch % len(self._indices)
        return self._indices[first:] + self._indices[:first]

    def __iter__(self) -> Iterator[Any]:
        return map(self._dataset.__getitem__, self._order())


class _GlobalStream(_Stream):
    def _order(self) -> list[int]:
        return _shuffled_globally(len(self._dataset))


class _PrivateStream(data.IterableDataset[Any]):
    """Is not told its epoch, so a restart must repeat the earlier ones to get its order."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset
        self._orders = _PrivateOrders(len(dataset))

    def __iter__(self) -> Iterator[Any]:
        return map(self._dataset.__getitem__, self._orders)


class _StatefulStream(_Stream):
    _next = 0

    def __iter__(self) -> Iterator[Any]:
        for index in self._order()[self._next :]:
            self._next += 1
            yield self._dataset[index]
        self._next = 0

    def state_dict(self) -> dict[str, int]:
        return {"next": self._next}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._next = state["next"]


class _OldStream(data.IterableDataset[Any]):
    """Stands for a stream far into its epoch: to read past its third batch again takes longer than a round
    waits. Streams of one ``name`` count as the same."""

    def __init__(self, dataset: Any, name: str) -> None:
        self._dataset = dataset
        self._passed = Path(f"passed-{name}")

    def __iter__(self) -> Iterator[Any]:
        for index in range(len(self._dataset)):
            if index == 3 * BATCH:
                time.sleep(1.5 * PATIENCE_S * self._passed.exists())
            elif index == 5 * BATCH:
                self._passed.touch()
            yield self._dataset[index]


class _ResumableShard:
    """A loader of one shard that can save its position, as torchdata's does. The second shard's has a buffer
    that its state leaves out, as many that shuffle do."""

    def __init__(self, dataset: Any, shard: int, shards: int) -> None:
        self._batches = torch.arange(shard, len(dataset), shards).split(BATCH)
        self._dataset = dataset
        self._next = 0
        self._buffered = 2 * (shard == 1)

    def __iter__(self) -> Iterator[Any]:
        for indices in self._batches[self._next :]:
            self._next += 1
            yield self._dataset[indices]

    def state_dict(self) -> dict[str, int]:
        return {"next": self._next + self._buffered}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._next = state["next"]


class _OwnSampler:
    """A script's own sampler, which draws from the global generator. With ``batch`` it yields batches."""

    def __init__(self, size: int, batch: int = 0) -> None:
        self._size = size
        self._batch = batch

    def __len__(self) -> int:
        return -(-self._size // (self._batch or 1))

    def __iter__(self) -> Iterator[Any]:
        order = torch.randperm(self._size)
        return iter([batch.tolist() for batch in order.split(self._batch)] if self._batch else order.tolist())


class _GlobalSampler(_OwnSampler):
    def __iter__(self) -> Iterator[Any]:
        return iter(_shuffled_globally(self._size))


class _CarryingSampler(_OwnSampler):
    """Each epoch's order follows from the one before, so a restart cannot go straight to its epoch."""

    def __init__(self, size: int) -> None:
        super().__init__(size)
        self._order = list(range(size))

    def __iter__(self) -> Iterator[Any]:
        random.Random(3).shuffle(self._order)
        return iter(list(self._order))


class _SplitSampler:
    """A script's own sampler that takes its rank's share, as torch's ``DistributedSampler`` does."""

    def __init__(self, size: int, rank: int, num_replicas: int) -> None:
        self._size = size
        self.rank = rank
        self.num_replicas = num_replicas
        self._epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def __len__(self) -> int:
        return len(range(self.rank, self._size, self.num_replicas))

    def __iter__(self) -> Iterator[int]:
        order = random.Random(self._epoch).sample(range(self._size), self._size)
        return iter(order[self.rank :: self.num_replicas])


def data_arguments(recipe: Recipe, submission: int) -> dict[str, Any]:
    """Return the Trainer's arguments for the recipe's kind of data."""
    if recipe.has("source", "bytes"):
        return {"data": Source(*parts.samples(recipe), BATCH)}
    if recipe.has("list"):
        rows: Any = list(zip(*parts.samples(recipe), strict=True))
        return {"data": data.DataLoader(rows, BATCH)}
    return {
        "data": _other_feed(recipe) if recipe.has(*SHARDS, *STREAMS, "drawn") else _map_style(recipe),
        "epochs": recipe.epochs or None,
        "max_damaged": recipe.samples if recipe.has("damaged") else 0,
        "accumulation": RAMP if recipe.has("ramp") else recipe.microbatches(0, submission),
    }


def _map_style(recipe: Recipe) -> Any:
    dataset: Any = _Samples(recipe)
    size = len(dataset)
    if recipe.has("tokens"):
        path = Path(f"tokens-{os.getpid()}.bin")
        parts.tokens(recipe).numpy().astype("uint16").tofile(path)
        dataset = train.TokenFile(path, parts.LENGTH)
    if recipe.has("mixture"):
        halves = [Subset(dataset, range(first, size, 2)) for first in (0, 1)]
        dataset = train.Mixture(halves, [recipe.first_weight, round(1 - recipe.first_weight, 2)])
    samplers: dict[str, Any] = {
        "subset": lambda: data.SubsetRandomSampler(range(0, size, 2)),
        "distributed": lambda: data.DistributedSampler(dataset, 1, 0, seed=5),
        "weighted": lambda: data.WeightedRandomSampler([1.0 + 2 * (n % 2) for n in range(size)], size),
        "reweighted": lambda: data.WeightedRandomSampler([1.0] * size, size),
        "unreplaced": lambda: data.WeightedRandomSampler([1.0 + n for n in range(size)], size, False),
        "generator": lambda: data.RandomSampler(dataset, generator=torch.Generator().manual_seed(5)),
        "sampler": lambda: _OwnSampler(size),
        "global": lambda: _GlobalSampler(size),
        "private": lambda: _PrivateOrders(size),
        "carrying": lambda: _CarryingSampler(size),
        "split": lambda: _SplitSampler(size, *_share(recipe)),
    }
    order: dict[str, Any]
    match [word for word in recipe.words("data") if word in SAMPLERS]:
        case ["batches"]:
            order = {"batch_sampler": _OwnSampler(size, BATCH)}
        case [word] if word in samplers:
            order = {"batch_size": BATCH, "sampler": samplers[word]()}
        case _:
            order = {"batch_size": BATCH, "shuffle": recipe.has("shuffled")}
    loader = DataLoader(dataset, **_workers(recipe), **order)
    return train.Repeated(loader, 2) if recipe.has("repeated") else loader


def _other_feed(recipe: Recipe) -> Any:
    dataset = _Samples(recipe)
    size = len(dataset)

    def make_shard(shard: int, shards: int) -> Any:
        if recipe.has("bookmarked"):
            return _ResumableShard(dataset, shard, shards)
        own = Subset(dataset, range(shard, size, shards))
        if recipe.has("uneven", "restarting"):
            own.indices = own.indices[3 * shard :]
        return iter(DataLoader(own, BATCH))

    if recipe.has(*SHARDS):
        return train.Sharded(make_shard, BATCH, 2, wait=False if recipe.has("restarting") else None)
    if recipe.has("drawn"):
        return train.RandomBatches(lambda: dataset[torch.randint(size, (BATCH,))], BATCH)
    if recipe.has("old_stream"):
        rank = f"{os.environ.get('FTHSDP_REPLICA')}-{os.environ.get('RANK')}"
        return DataLoader(_OldStream(dataset, rank), BATCH)
    kinds = {
        "stateful_stream": _StatefulStream,
        "global_stream": _GlobalStream,
        "private_stream": _PrivateStream,
    }
    kind: Any = next((kind for word, kind in kinds.items() if recipe.has(word)), _Stream)
    stream = kind(dataset, *_share(recipe)) if recipe.has("split_stream") else kind(dataset)
    return DataLoader(stream, BATCH, **_workers(recipe))


def _workers(recipe: Recipe) -> dict[str, Any]:
    return {"num_workers": int(recipe.has("workers")), "persistent_workers": recipe.has("persistent")}


def _share(recipe: Recipe) -> tuple[int, int]:
    return int(os.environ.get("RANK", "0")) % recipe.data_ranks, recipe.data_ranks

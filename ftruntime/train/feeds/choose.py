"""Chooses the ``Feed`` class that fits the data which a script passes to the Trainer."""

import os
from collections.abc import Mapping
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from ftruntime.protocol.errors import ConfigError

from ._rank_split import declared_parts, split_otherwise
from .feed import Feed
from .indexed import IndexedFeed
from .iterated import IteratedFeed
from .repeated import Repeated
from .shards import SHARDED, LoaderCopies, Sharded
from .source import SourceFeed
from .workers import inner_loader


def feed_of(data: Any, epochs: int | None = None, max_damaged: int = 0) -> Feed:
    """Return a feed for ``data`` without reading from it. Raises ConfigError for data whose samples cannot
    each be trained exactly once.

    epochs:       the job ends when every sample was trained this often; None: the data repeats
    max_damaged:  different unreadable samples that one process may skip
    """
    if epochs is not None and (not isinstance(epochs, int) or epochs < 1):
        raise ConfigError(f"epochs is {epochs!r}: it must be a whole number, at least 1")
    if max_damaged < 0:
        raise ConfigError(f"max_damaged is {max_damaged}: it must not be negative")
    feed = unchecked_feed(data, epochs, max_damaged)
    if epochs and not isinstance(feed, IndexedFeed):
        raise ConfigError(
            f"epochs is {epochs}, but only map-style data has a known end: use steps(until=...)"
        )
    if max_damaged and not isinstance(feed, IndexedFeed | SourceFeed):
        raise ConfigError(
            f"max_damaged is {max_damaged}, but this data cannot be read sample by sample: catch the error "
            "where the data is read"
        )
    if isinstance(feed, IndexedFeed):
        feed.check_order()
    return feed


def unchecked_feed(data: Any, epochs: int | None = None, max_damaged: int = 0) -> Feed:
    """Return a feed that knows the sizes of ``data``, without the slow checks that training needs."""
    if isinstance(data, Feed):
        return data
    if isinstance(data, Repeated):
        feed = unchecked_feed(data.data, epochs, max_damaged)
        if not isinstance(feed, IndexedFeed):
            raise ConfigError(
                "Repeated needs map-style data: give it a DataLoader over a dataset with a length"
            )
        feed.repeats *= data.times
        return feed
    if isinstance(data, Sharded):
        return IteratedFeed(data)
    if callable(getattr(data, "tokens", None)):
        return SourceFeed(data, max_damaged)
    if (inner := inner_loader(data)) is not None:
        return _web_loader(data, inner)
    if not isinstance(data, DataLoader):
        raise ConfigError(f"data of type {type(data).__name__} cannot be trained on: give {_remedy(data)}")
    batch = getattr(data.batch_sampler, "batch_size", 1)
    if isinstance(data.dataset, IterableDataset):
        return _iterated(data, batch)
    if not type(data).__iter__.__module__.startswith(("torch.", "torchdata.")):
        raise ConfigError(
            f"{type(data).__name__} has its own __iter__: give a plain DataLoader, or {SHARDED}"
        )
    return IndexedFeed(data, batch, epochs, max_damaged)


def _iterated(loader: DataLoader[Any], batch: int) -> Feed:
    if not loader.in_order:
        raise ConfigError(
            "in_order is False, so the batches cannot be read again after a failure: set it to True"
        )
    if int(os.environ.get("WORLD_SIZE", "1")) % (parts := declared_parts(loader)):
        raise split_otherwise(parts)
    return IteratedFeed(Sharded(LoaderCopies(loader), batch), loader)


def _web_loader(data: Any, inner: DataLoader[Any]) -> Feed:
    """Return the feed of WebDataset's loader. If its pipeline may batch, each batch counts as one sample."""
    batch = (inner.batch_size or 1) if len(data.pipeline) == 1 else 1
    outer = DataLoader(data, batch_size=None, collate_fn=lambda batch: batch, in_order=inner.in_order)
    return _iterated(outer, batch)


def _remedy(data: Any) -> str:
    """Return what the user should pass in place of ``data``."""
    if isinstance(data, str | bytes | os.PathLike):
        return "a DataLoader over the file, such as DataLoader(TokenFile(path, block_size), batch_size=...)"
    if isinstance(data, Mapping):
        return "one split, as in DataLoader(data['train'], batch_size=...)"
    if isinstance(data, tuple):
        return "DataLoader(TensorDataset(inputs, targets), batch_size=...)"
    if isinstance(data, IterableDataset) or (hasattr(data, "__getitem__") and hasattr(data, "__len__")):
        return "DataLoader(data, batch_size=...)"
    inner = [name for name, value in getattr(data, "__dict__", {}).items() if isinstance(value, DataLoader)]
    if len(inner) == 1 and hasattr(data, "__iter__"):
        return f"the DataLoader in its .{inner[0]}, and do in the loop what the wrapper does to each batch"
    if callable(data):
        return f"RandomBatches(function, batch_size) or {SHARDED}"
    return SHARDED if hasattr(data, "__iter__") else "a DataLoader"

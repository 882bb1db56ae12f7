"""Splits iterable data into shards that any replica can open."""

import copy
import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from ftruntime.protocol.errors import ConfigError

from .workers import tie_workers

_GENERATORS = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)
_SET_EPOCH = (
    "set_epoch is called only on the loader, its dataset and its samplers, so attach any other, as in "
    "loader.set_epoch = shared_epoch.set_value"
)
SHARDED = f"Sharded(lambda shard, shards: <the loader of that shard>, batch_size); {_SET_EPOCH}"


@dataclass(frozen=True)
class Sharded:
    """Iterable training data that the script splits into shards. ``make(shard, shards)`` must build a new
    iterable over the batches of one shard, and give the same batches each time.

    batch_size:      the number of samples per batch
    bookmark_every:  the loader's position is saved after this many batches; a restart rereads about as many
    wait:            if true, a shard that has ended yields dummy batches until all shards have ended. If
                     false, it restarts at once. The default is true, except in a pipeline and in a ``Job``
    """

    make: Callable[[int, int], Iterable[Any]]
    batch_size: int
    bookmark_every: int = 100
    wait: bool | None = None

    def __post_init__(self) -> None:
        if not callable(self.make):
            raise ConfigError(
                "Sharded needs a function: give lambda shard, shards: <the loader of that shard>"
            )
        for name in ("batch_size", "bookmark_every"):
            if getattr(self, name) < 1:
                raise ConfigError(f"{name} is {getattr(self, name)}: it must be at least 1")


def set_epoch(loader: Any, epoch: int) -> None:
    """Call ``set_epoch`` on the loader, its dataset and its samplers, as a plain training loop would."""
    batches = getattr(loader, "batch_sampler", None)
    samplers = (getattr(owner, "sampler", None) for owner in (loader, batches))
    for part in (loader, getattr(loader, "dataset", None), batches, *samplers):
        if part is not None and hasattr(part, "set_epoch"):
            part.set_epoch(epoch)


def is_hugging_face(dataset: object) -> bool:
    return type(dataset).__module__.startswith("datasets.")


def is_from(dataset: object, *packages: str) -> bool:
    """Return whether the class of ``dataset``, or one of its bases, belongs to one of ``packages``."""
    return any(kind.__module__.partition(".")[0] in packages for kind in type(dataset).__mro__)


class LoaderCopies:
    """Makes the shards of one ``loader`` over all data, each with the generators that the first one had.

    The script may draw from the same generators in only one replica, as when its validation loader has them.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._loader = with_dataset(loader, loader.dataset)
        self._generators: list[tuple[Any, Any]] | None = None  # of the dataset, each with its first copy

    def __call__(self, shard: int, shards: int) -> Iterable[Any]:
        copied = {id(own): copy.deepcopy(first) for own, first in self._generators or ()}
        made = _shard_of(self._loader, shard, shards, copied)
        if self._generators is None:
            originals = copied.get(id(copied), ())  # where ``deepcopy`` keeps them alive
            self._generators = [(one, copy.deepcopy(one)) for one in originals if type(one) in _GENERATORS]
        return made


def _shard_of(loader: DataLoader[Any], shard: int, shards: int, copied: dict[int, Any]) -> Iterable[Any]:
    """Return an iterable over one shard of ``loader``, whose iterable dataset is not split yet.

    Only jobs of earlier releases ask for more than one shard. Their shards may have unequal lengths.
    """
    if is_hugging_face(loader.dataset):
        from datasets.distributed import split_dataset_by_node

        return with_dataset(loader, split_dataset_by_node(loader.dataset, shard, shards))
    whole = copy_of(loader, copied)
    tie_workers(whole.dataset)  # it may be a WebLoader
    if shards > 1:
        tie_workers(whole)
        return _EveryNth(whole, shard, shards)
    if is_from(whole.dataset, "streaming") and hasattr(whole.dataset, "next_epoch"):
        vars(whole)["set_epoch"] = partial(_set_mosaic_epoch, whole.dataset)
    return whole


def copy_of(loader: DataLoader[Any], copied: dict[int, Any]) -> DataLoader[Any]:
    """Return ``loader`` with a deep copy of its dataset, all of whose new objects are put into ``copied``."""
    try:
        return with_dataset(loader, copy.deepcopy(loader.dataset, copied))
    except Exception as error:  # locks, queues and open files each refuse in their own way
        cause = str(error).strip().partition("\n")[0] or type(error).__name__
        raise ConfigError(
            f"{type(loader.dataset).__name__} cannot be copied ({cause}): give {SHARDED}"
        ) from None


def _set_mosaic_epoch(dataset: Any, epoch: int) -> None:
    """Copies of a dataset of mosaicml-streaming keep their epoch and loaded state in shared memory."""
    dataset.next_epoch = epoch
    dataset.load_state_dict({"epoch": -1})  # it ignores the state of an earlier epoch


def with_dataset(loader: DataLoader[Any], dataset: Any) -> DataLoader[Any]:
    other = copy.copy(loader)  # a subclass may have any constructor
    vars(other).update(dataset=dataset, _iterator=None, generator=copy.deepcopy(loader.generator))
    return other


class _EveryNth:
    """Wraps a loader and yields one batch out of every ``shards``. Other attributes, such as ``state_dict``,
    are forwarded to the loader."""

    def __init__(self, loader: DataLoader[Any], shard: int, shards: int) -> None:
        self._loader = loader
        self._shard = shard
        self._shards = shards

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __iter__(self) -> Iterator[Any]:
        batches = iter(self._loader)
        while len(group := list(islice(batches, self._shards))) > self._shard:
            yield group[self._shard]
            if len(group) < self._shards:
                return

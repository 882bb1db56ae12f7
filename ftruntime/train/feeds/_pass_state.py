"""Notices whether a pass over a loader changes it, so that its next epoch may depend on this one."""

import multiprocessing
import pickle
from collections.abc import Callable, Iterator
from functools import partial
from multiprocessing.sharedctypes import Synchronized
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final

import numpy as np
import torch
import xxhash
from torch.utils.data import DataLoader, get_worker_info

from ._generators import Seeding, present_keys
from .content import fingerprint, reseed
from .loader_state import DatasetState
from .workers import inner_loader

_SET_BY_READER: Final = ("_iterator", "generator", "worker_init_fn")  # attributes of a DataLoader
_MAX_BYTES: Final = 1 << 28  # a loader that holds more counts as changed
_MAX_ELEMENTS: Final = 1 << 14  # of one array, which may map a huge file


class PassState:
    """Watches the unused ``loader``, and the copies of its dataset in persistent workers.

    What has a ``set_epoch`` takes its order from that, and is not watched. ``has_shared_counter``
    says whether the rest holds a ``multiprocessing.Value``.
    """

    def __init__(self, loader: Any, seeding: Seeding | None) -> None:
        self._loader = loader
        hasher = _Hasher()
        self._unused = hasher.digest(loader)
        self.has_shared_counter = hasher.has_shared_counter
        self._epoch: Any = None
        self._unchanged_in: Any = ()  # for each persistent worker, the last epoch that it began unchanged
        if (inner := persistent_loader(loader)) is not None:
            self._epoch = multiprocessing.RawValue("q")
            self._unchanged_in = multiprocessing.RawArray("q", inner.num_workers)
            inner.worker_init_fn = partial(
                _watch, inner.worker_init_fn, seeding, self._epoch, self._unchanged_in
            )

    @property
    def has_workers(self) -> bool:
        return self._epoch is not None

    def begin(self, epoch: int) -> None:
        if self.has_workers:
            self._epoch.value = epoch

    def has_changed(self) -> bool:
        """Return whether the loader has changed in this process, or cannot be compared."""
        return self._unused is None or _digest(self._loader) != self._unused

    def workers_may_have_changed(self) -> bool:
        """Return False once all persistent workers have begun this epoch with unchanged datasets."""
        return any(epoch != self._epoch.value for epoch in self._unchanged_in)


def persistent_loader(loader: Any) -> DataLoader[Any] | None:
    """Return the DataLoader in ``loader`` whose workers keep their stream for all epochs, if there is one."""
    if isinstance(loader, DatasetState):
        loader = loader.loader
    if (inner := inner_loader(getattr(loader, "dataset", loader))) is not None:
        loader = inner
    if not (isinstance(loader, DataLoader) and loader.persistent_workers):
        return None
    return (
        loader if hasattr(loader.dataset, "__iter__") and not hasattr(loader.dataset, "set_epoch") else None
    )


def _watch(
    worker_init_fn: Callable[[int], None] | None,
    seeding: Seeding | None,
    epoch: Any,
    unchanged_in: Any,
    worker: int,
) -> None:
    """Run in a persistent worker, where only the dataset's ``__iter__`` learns that an epoch begins."""
    if worker_init_fn is not None:
        worker_init_fn(worker)
    info: Any = get_worker_info()
    kind = type(info.dataset)
    unused = _digest(info.dataset)
    first, started_in = present_keys(), epoch.value
    if seeding is not None and started_in:  # now, since a state that is loaded next may have generators
        seeding.seed_epoch(first, started_in)

    def begin(dataset: Any) -> Iterator[Any]:
        if epoch.value != begun.epoch:
            begun.epoch = epoch.value
            if seeding is None:
                reseed(epoch.value, worker)
            elif epoch.value != started_in:
                seeding.seed_epoch(first, epoch.value)
            if unused is not None and _digest(dataset) == unused:
                unchanged_in[worker] = epoch.value
        rows: Iterator[Any] = kind.__iter__(dataset)
        return rows

    begun = SimpleNamespace(epoch=0)
    info.dataset.__class__ = type(kind.__name__, (kind,), {"__iter__": begin})


def _digest(data: Any) -> int | None:
    """Return a hash of all that ``data`` holds, for use in this process, or None if some of it is opaque."""
    return _Hasher().digest(data)


def _watched(data: Any) -> Any:
    if isinstance(data, DatasetState):
        data = data.loader
    if hasattr(data, "set_epoch"):
        return None
    if not isinstance(data, DataLoader):
        return data
    names = ["dataset", "sampler"]
    if not type(data).__iter__.__module__.startswith(("torch.", "torchdata.")):
        names = [name for name in vars(data) if name not in _SET_BY_READER]
    return [_watched(getattr(data, name)) for name in names]


class _HashFile:
    def __init__(self) -> None:
        self.digest = xxhash.xxh3_64()
        self._size = 0

    def write(self, content: Any) -> None:
        self._size += memoryview(content).nbytes
        if self._size > _MAX_BYTES:
            raise OverflowError
        self.digest.update(content)


class _Hasher(pickle.Pickler):
    """Also accepts functions that have no name to import, and reads only the start of an array."""

    def __init__(self) -> None:
        self._file = _HashFile()
        self.has_shared_counter = False
        super().__init__(self._file, pickle.HIGHEST_PROTOCOL)

    def digest(self, data: Any) -> int | None:
        try:
            self.dump(_watched(data))
        except Exception:  # a class may refuse to be pickled in any way
            return None
        return self._file.digest.intdigest()

    def persistent_id(self, obj: Any) -> Any:
        if isinstance(obj, Synchronized):
            self.has_shared_counter = True
        if isinstance(obj, DataLoader):
            return [_watched(obj)]
        if isinstance(obj, torch.Tensor):
            return fingerprint(obj.flatten()[:_MAX_ELEMENTS])
        if isinstance(obj, np.ndarray):
            return obj.flat[:_MAX_ELEMENTS].tobytes()
        return obj.__name__ if isinstance(obj, FunctionType | ModuleType | type) else None

"""Prefetches the predicted batches in torch's DataLoader workers, and starts over if a prediction is
wrong."""

import pickle
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain
from multiprocessing.reduction import ForkingPickler
from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset, get_worker_info

from ._shared_memory import VALUES, copy_of_value
from .workers import start_method, tied

Read = Callable[[Any], Any]


class Prefetcher:
    """Evaluates ``reader(request)`` at least ``depth`` requests ahead, with the worker settings of
    ``loader``. The workers' seeds follow from ``seed``, unless that is 0. If the reader ``writes`` to the
    dataset, no worker shares its tensors."""

    def __init__(
        self, reader: Read, loader: DataLoader[Any], writes: bool, depth: int, seed: int = 0
    ) -> None:
        generator = torch.Generator()  # or each restart would draw from the global generator
        if seed:
            generator.manual_seed(seed)
        self._requests = _Requests()
        self.twin = partial(Prefetcher, reader, loader, writes, seed=seed)  # has its own workers
        workers: dict[str, Any] = {}
        dataset = (_PrivateReader if writes else _WorkerReader)(reader, loader)
        if loader.num_workers:
            workers = {
                "num_workers": loader.num_workers,
                "prefetch_factor": max(loader.prefetch_factor or 2, -(-depth // loader.num_workers)),
                "persistent_workers": True,
                "timeout": loader.timeout,
                "multiprocessing_context": start_method(loader),
                "worker_init_fn": dataset.start,
            }
        self._loader = DataLoader(
            dataset,
            batch_size=None,
            sampler=self._requests,
            collate_fn=_unchanged,
            pin_memory=loader.pin_memory,
            generator=generator,
            **workers,
        )
        self._results: Any = iter(self._loader)

    def get(self, requests: Sequence[Any], forecast: Iterator[Any]) -> list[Any]:
        """Return the results of ``requests``, and go on to prefetch the requests in ``forecast``."""
        if not (self._loader.num_workers or self._loader.pin_memory):  # spares an iterator for each batch
            return [self._loader.dataset[request] for request in requests]
        results = []
        sent = self._requests.sent
        for done, request in enumerate(requests):
            if not sent or sent[0] != request:
                sent.clear()
                self._requests.waiting = chain(requests[done:], forecast)
                self._results = iter(self._loader)
            results.append(next(self._results))
            sent.popleft()
        return results

    def restart(self) -> None:
        """Drop what was read ahead, and replace the workers by ones with the dataset as it is now."""
        self.close()
        self._loader._iterator = None
        self._requests.sent.clear()

    def close(self) -> None:
        if self._loader.num_workers:
            self._results._shutdown_workers()


class _Requests:
    """A sampler that remembers what the DataLoader has taken from it."""

    def __init__(self) -> None:
        self.waiting: Iterator[Any] = iter(())
        self.sent: deque[Any] = deque()

    def __iter__(self) -> Iterator[Any]:
        for request in self.waiting:
            self.sent.append(request)
            yield request


def _unchanged(result: Any) -> Any:
    return result


class _WorkerReader(Dataset[Any]):
    """Holds all that a worker gets of the script."""

    def __init__(self, reader: Read, loader: DataLoader[Any]) -> None:
        self._reader = reader
        self._dataset = loader.dataset
        self._worker_init_fn = tied(loader.worker_init_fn)

    def __getitem__(self, request: Any) -> Any:
        return self._reader(request)

    def start(self, worker: int) -> None:
        object.__setattr__(get_worker_info(), "dataset", self._dataset)  # the script expects its own
        self._worker_init_fn(worker)


class _PrivateReader(_WorkerReader):
    """Gives a spawned worker copies of all tensors that the script has not shared, as a fork has them. torch
    would move them into shared memory."""

    def __getstate__(self) -> bytes:
        return bytes(_CopyingPickler.dumps(vars(self)))

    def __setstate__(self, state: bytes) -> None:
        vars(self).update(pickle.loads(state))


class _CopyingPickler(ForkingPickler):
    def reducer_override(self, value: Any) -> Any:
        if issubclass(type(value), VALUES) and hasattr(value, "replaced"):  # multiprocessing cannot pickle it
            return copy_of_value, (value.replaced, bytes(value))
        if type(value) is not torch.UntypedStorage or value.device.type != "cpu" or value.is_shared():
            return NotImplemented
        return _storage_of, (torch.empty(0, dtype=torch.uint8, device="cpu").set_(value).numpy(),)


def _storage_of(content: Any) -> torch.UntypedStorage:
    return torch.from_numpy(content).untyped_storage()

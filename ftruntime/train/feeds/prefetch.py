"""Prefetches the predicted batches in torch's DataLoader workers, and starts over if a prediction is
wrong."""

from collections import deque
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset, get_worker_info

from .workers import tied


class Prefetcher:
    """Evaluates ``reader[request]`` at least ``depth`` requests ahead, with the worker settings of
    ``loader``. The workers' seeds follow from ``seed``, unless that is 0."""

    def __init__(self, reader: Dataset[Any], loader: DataLoader[Any], depth: int, seed: int = 0) -> None:
        generator = torch.Generator()  # or each restart would draw from the global generator
        if seed:
            generator.manual_seed(seed)
        self._requests = _Requests()
        self.twin = partial(Prefetcher, reader, loader, seed=seed)  # has its own workers, and takes a depth
        workers: dict[str, Any] = {}
        if loader.num_workers:
            workers = {
                "num_workers": loader.num_workers,
                "prefetch_factor": max(loader.prefetch_factor or 2, -(-depth // loader.num_workers)),
                "persistent_workers": True,
                "timeout": loader.timeout,
                "multiprocessing_context": loader.multiprocessing_context,
                "worker_init_fn": partial(_start_reader, loader.dataset, tied(loader.worker_init_fn)),
            }
        self._loader = DataLoader(
            reader,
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


def _start_reader(dataset: Any, worker_init_fn: Any, worker: int) -> None:
    object.__setattr__(get_worker_info(), "dataset", dataset)  # the script expects its own, not the reader
    worker_init_fn(worker)

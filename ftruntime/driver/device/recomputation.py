"""Forward and backward of a microbatch whose gradients are only checksummed (docs/batch.md)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ftruntime.driver.background_checks import checksums
from ftruntime.driver.compute_memory import Place
from ftruntime.driver.worker import Work


class Recomputation:
    """The ``ready`` callback of such a work. ``done`` gets 8 bytes a bucket, on a thread of ``run``."""

    def __init__(
        self, place: Place, run: Callable[[Callable[[], None]], object], done: Callable[[bytes], object]
    ) -> None:
        self._place, self._run, self._done = place, run, done
        self._events: dict[int, Any] = {}

    def __call__(self, work: Work, bucket: int, event: Any) -> None:
        if bucket not in self._events:
            self._events[bucket] = event
            if len(self._events) == len(work.grads):
                self._run(lambda: self._checksum(work))

    def _checksum(self, work: Work) -> None:
        self._done(checksums(self._place.fetch(grad, self._events[i]) for i, grad in enumerate(work.grads)))

"""The asynchronous collectives of one process group, which wait for other ranks while the program goes on."""

from __future__ import annotations

import threading
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor, wait
from datetime import timedelta

import torch.distributed as dist

from .streams import Action

MAX_IN_FLIGHT = 1024  # NCCL also blocks the host when its queue is full


class InFlight:
    """Runs actions in their order on a thread. Errors are raised where the program waits."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "mock-collectives")
        self._lock = threading.Lock()
        self._open: deque[tuple[int, Future[object], str, object]] = deque()
        self._started = 0

    def start(self, name: str, action: Action, held: object) -> int:
        """Queue an action, and return its number. ``held`` stays alive until the program has waited."""
        self.finish(self._started - MAX_IN_FLIGHT)
        with self._lock:
            self._started += 1
            self._open.append((self._started, self._thread.submit(action), name, held))
            return self._started

    def finish(self, last: int | None = None, timeout: timedelta | None = None) -> None:
        """Wait for the actions up to number ``last``, or for all. Raises DistBackendError."""
        with self._lock:
            due = [each for each in self._open if last is None or each[0] <= last]
        for each in due:
            _, future, name, _ = each
            if timeout and not wait([future], timeout.total_seconds()).done:
                late = f"the other ranks did not join within {timeout.total_seconds():g} s"
                raise dist.DistBackendError(f"{name} caught collective operation timeout: {late}")
            error = future.exception()
            with self._lock:
                if self._open and self._open[0] is each:
                    self._open.popleft()
            if error is not None:
                raise error

"""The asynchronous collectives of one process group, which wait for other ranks while the program goes on."""

import copy
import threading
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor, wait
from datetime import timedelta

import torch.distributed as dist

from .streams import Action

MAX_IN_FLIGHT = 1024  # NCCL also blocks the host when its queue is full


class InFlight:
    """Runs a process group's asynchronous collectives in order on a background thread. Their errors are
    raised when the program waits for the group."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "mock-collectives")
        self._lock = threading.Lock()
        self._open: deque[Future[list[object]]] = deque()

    def start(self, action: Action, held: list[object]) -> Future[list[object]]:
        """Queue a collective. The tensors in ``held`` stay allocated until the program has waited for it."""

        def run() -> list[object]:
            action()
            return held

        if len(self._open) >= MAX_IN_FLIGHT:
            self.finish()
        with self._lock:
            self._open.append(future := self._thread.submit(run))
        return future

    def join(self, future: Future[list[object]], name: str, timeout: timedelta | None) -> None:
        """Wait for one queued collective, and so for all earlier ones. Raises DistBackendError."""
        if not wait([future], timeout.total_seconds() if timeout else None).done:
            late = f"the other ranks did not join within {timeout and timeout.total_seconds():g} s"
            raise dist.DistBackendError(f"{name} caught collective operation timeout: {late}")
        with self._lock:
            count = self._open.index(future) + 1 if future in self._open else 0
            ended = [self._open.popleft() for _ in range(count)]
        for each in (*ended, future):
            if (error := each.exception()) is not None:
                # A copy, as torch raises. A cycle through the future would keep the callers' tensors alive.
                raise copy.copy(error).with_traceback(error.__traceback__)
            each.result().clear()

    def finish(self) -> None:
        """Wait for all queued collectives. Raises DistBackendError."""
        for future in self._last():
            self.join(future, "", None)

    def settle(self) -> None:
        """Wait for all queued collectives without raising their errors, as a device synchronization does."""
        wait(self._last())

    def _last(self) -> list[Future[list[object]]]:
        with self._lock:
            return [self._open[-1]] if self._open else []

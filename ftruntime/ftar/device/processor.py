"""Does the work of FTAR's reduction kernel on a CPU thread with torch, for ranks without a GPU.

It reads the same queue and flags as ``kernels.reduce_bucket``, and its results are bitwise equal.
"""

import queue
import threading
import time
from collections.abc import Mapping
from typing import Any, Final

import torch

from ftruntime.system.threads import RankThread

from ..waiting import Pace
from . import flags as f

BACKOFF_S: Final = (0.0,) * 200 + (20e-6,) * 200  # between the first polls of TAIL


class CpuStream:
    """A stream that executes launches on one CPU thread. An engine that uses it must have one thread
    block."""

    pinned = False

    def __init__(self, name: str = "ftar") -> None:
        self._inbox: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._running = 0
        self.failure: BaseException | None = None
        self._thread = RankThread(target=self._run, name=f"{name}-sums", daemon=True)
        self._thread.start()

    def launch(
        self, kernel: Any, blocks: int, arguments: tuple[Any, ...], constants: Mapping[str, Any]
    ) -> None:
        """Queue the reduction of a bucket for the CPU thread, which uses torch and ignores ``kernel``."""
        assert blocks == 1, "one thread is one block"
        with self._lock:
            self._running += 1
        self._inbox.put((arguments, constants))

    def follow(self) -> None:
        """Do nothing: CPU work is synchronous, so there is nothing to wait for."""

    @property
    def idle(self) -> bool:
        with self._lock:
            return self._running == 0

    def close(self) -> None:
        self._inbox.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (work := self._inbox.get()) is not None:
            try:
                _carry_out(*work)
            except BaseException as error:
                self.failure = error
            finally:
                del work
                with self._lock:
                    self._running -= 1


def _carry_out(arguments: tuple[Any, ...], constants: Mapping[str, Any]) -> None:
    """Execute the operations of one launch, as ``kernels.reduce_bucket`` does on a GPU."""
    operations, flags, received, sent, own, kept, first, end, epoch = arguments
    received = received.view(-1)
    sent = sent.view(-1)
    words = flags.numpy()
    places = operations.numpy()
    unit = constants["UNIT"]
    capacity = constants["QUEUE"]
    for op in range(max(words[f.HEADS], words[f.OVER]), end):
        if op < first or not _await_operation(words, op, epoch):
            return
        source, share, slot, keep, count = places[op % capacity, :5].tolist()
        result = _result(received, own, source, share, count, unit).to(sent.dtype)
        for tensor, at in ((sent, slot), (kept, keep)):
            if at >= 0:
                tensor[at * unit : at * unit + count].copy_(result)
        words[f.HEADS] = op + 1


def _await_operation(words: f.Words, op: int, epoch: int) -> bool:
    """Wait until operation ``op`` is published. Return False if the launch is aborted, or its idle limit or
    its deadline passes first."""
    looks = 0
    pulse = words[f.PULSE]
    since_ns = time.monotonic_ns()
    while True:
        published = words[f.TAIL] > op
        if max(words[f.ABORT], words[f.EXPIRED]) >= epoch:
            return False
        if published:
            return True
        if words[f.IDLE]:
            if time.monotonic_ns() - since_ns > words[f.IDLE]:
                return False
        elif pulse != words[f.PULSE]:
            pulse = words[f.PULSE]
            since_ns = time.monotonic_ns()
        elif time.monotonic_ns() - since_ns > words[f.DEADLINE]:
            words[f.EXPIRED] = epoch
        time.sleep(Pace.sleep_s(looks, BACKOFF_S))
        looks += 1


def _result(
    received: torch.Tensor, own: torch.Tensor, source: int, share: int, count: int, unit: int
) -> torch.Tensor:
    """Return the sum of a received chunk and this rank's gradient. If one of the two is absent, return a view
    of the other. Both have ``count`` elements. The chunk begins at offset ``source`` and the gradient at
    offset ``share``, counted in units of ``unit`` elements.
    """
    here = received[source * unit :][:count] if source >= 0 else None
    if share == f.ABSENT and here is not None:
        return here
    mine = own[share * unit :][:count] if share >= 0 else own.new_full((count,), -0.0)
    return mine if here is None else here + mine

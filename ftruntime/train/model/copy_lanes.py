"""Copies tensors between host and device, concurrently with computation (driver/README.md).

    queue            device  copies are carried out by
    ---------------  ------  -------------------------------------------------------------------
    ThreadCopyQueue  CPU     a thread; host and device memory are the same
    StreamCopyQueue  GPU     a stream of its own, beside those of the backward pass and of FTAR

A queue runs copies in the order of submission, each after all computation that was queued before it. The
training thread waits with ``before_next``, which on a GPU delays the device's next work and blocks no thread.
"""

import threading
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, Protocol, TypeAlias

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from ftruntime.system.threads import thread_pool

from .pinned_memory import pinned_tensor

Pairs: TypeAlias = Sequence[tuple[Tensor, Tensor]]  # (where to, where from)


class Copied(Protocol):
    """A handle for copies that were submitted to a queue."""

    def before_next(self) -> None:
        """Make all later computation wait for the copies."""

    def wait(self) -> None:
        """Block until the copies are complete, so that the host can read their results."""


class CopyQueue(Protocol):
    """Runs copies between host and device in the background, in the order of submission."""

    def home(self, tensor: Tensor) -> Tensor:
        """Return the content of ``tensor`` in host memory that the device can copy to and from directly."""

    def copy(self, pairs: Pairs) -> Copied:
        """Start copying the second tensor of each pair into the first. Both live until the copy has been
        waited for."""


def copy_queue_of(device: torch.device) -> CopyQueue:
    """Return a copy queue for a rank whose parameters are on ``device``."""
    if device.type == "cpu":
        return ThreadCopyQueue()
    stream = torch.Stream(device)
    return StreamCopyQueue(stream, lambda: torch.accelerator.current_stream(device), pin=True)


class ThreadCopyQueue:
    """Runs copies on a background thread, for a rank that computes on the CPU."""

    def __init__(self) -> None:
        self._thread = thread_pool(1, "ft-offload")

    def home(self, tensor: Tensor) -> Tensor:
        """Return ``tensor`` itself, which is in host memory already."""
        return tensor

    def copy(self, pairs: Pairs) -> Copied:
        return _ByThread(self._thread.submit(_copy, pairs))


class _ByThread:
    """A handle for copies on a thread. The calling thread does the computing, so both methods block it."""

    def __init__(self, future: Future[None]) -> None:
        self._future = future

    def wait(self) -> None:
        self._future.result()

    before_next = wait


def _copy(pairs: Pairs) -> None:
    for target, source in pairs:
        target.copy_(source)


class StreamCopyQueue:
    """Runs copies on ``stream``.

    current:  returns the stream on which the calling thread computes
    pin:      whether host memory is pinned; copies overlap with computation only if it is
    """

    def __init__(self, stream: Any, current: Callable[[], Any], pin: bool) -> None:
        self._stream = stream
        self._current = current
        self._pin = pin
        self._entering = threading.Lock()  # two threads must not be inside one stream's context (!)

    def home(self, tensor: Tensor) -> Tensor:
        made = torch.empty_like(tensor, device="cpu")
        shard = made._local_tensor if isinstance(made, DTensor) else made
        if self._pin and shard.numel():
            storage = pinned_tensor(shard.nbytes).untyped_storage()
            shard.set_(storage, 0, shard.shape, shard.stride())
        return made.copy_(tensor)

    def copy(self, pairs: Pairs) -> Copied:
        self._stream.wait_event(self._current().record_event())
        with self._entering, self._stream:
            for target, source in pairs:
                target.copy_(source, non_blocking=True)
        return _OnStream(self._stream.record_event(), self._current, pairs)


class _OnStream:
    def __init__(self, event: Any, current: Callable[[], Any], pairs: Pairs) -> None:
        self._event = event
        self._current = current
        # A Trainer may be discarded with copies in flight. The allocator knows nothing of their stream, and
        # would give their memory to the next model at once.
        self._keeps_tensors = weakref.finalize(self, lambda tensors: event.synchronize(), pairs)
        self._keeps_tensors.atexit = False  # a GPU that hangs must not hold up the exit

    def before_next(self) -> None:
        self._current().wait_event(self._event)
        self._keeps_tensors.detach()

    def wait(self) -> None:
        self._event.synchronize()
        self._keeps_tensors.detach()

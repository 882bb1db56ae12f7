"""Copies between host and device, beside whatever computes (docs/driver.md).

    lane        device  copies are carried out by
    ----------  ------  ------------------------------------------------------------------------
    ThreadLane  host    a thread; the host's own memory is the device's
    StreamLane  GPU     a stream of its own, beside those of the backward pass and of FTAR

A lane carries copies out in the order in which they were asked for, each after all that was computed by then.
Whoever computes waits by ``before_next``, which on a GPU holds up the device's next work and no thread.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Protocol, TypeAlias

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from .pinned_memory import pinned_tensor

Pairs: TypeAlias = Sequence[tuple[Tensor, Tensor]]  # (where to, where from)


class Copied(Protocol):
    """Copies that were asked for."""

    def before_next(self) -> None:
        """What is computed from now on comes after them."""

    def wait(self) -> None:
        """Return when they are done: what they brought to the host can be read."""


class Lane(Protocol):
    """Where copies are carried out."""

    def home(self, tensor: Tensor) -> Tensor:
        """Memory of the host for ``tensor``, which copies reach without a detour."""

    def copy(self, pairs: Pairs) -> Copied:
        """Copy each second tensor into the first. Both must live until the copies are done."""


def lane_of(device: torch.device) -> Lane:
    """The lane of a rank whose parameters are on ``device``."""
    if device.type == "cpu":
        return ThreadLane()
    stream = torch.Stream(device)
    return StreamLane(device, stream, lambda: torch.accelerator.current_stream(device), pin=True)


class ThreadLane:
    """For a device that is the host."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "ft-offload")

    def home(self, tensor: Tensor) -> Tensor:
        """It is at home already."""
        return tensor

    def copy(self, pairs: Pairs) -> Copied:
        return _ByThread(self._thread.submit(_copy, pairs))


class _ByThread:
    """Whoever computes is this thread, so it waits."""

    def __init__(self, future: Future[None]) -> None:
        self._future = future

    def wait(self) -> None:
        self._future.result()

    before_next = wait


def _copy(pairs: Pairs) -> None:
    for target, source in pairs:
        target.copy_(source)


class StreamLane:
    """``stream`` of ``device``. ``current`` gives the stream on which this thread computes.

    pin:  memory at home is pinned, without which no copy goes beside anything
    """

    def __init__(self, device: torch.device, stream: Any, current: Callable[[], Any], pin: bool) -> None:
        self._device, self._stream, self._current, self._pin = device, stream, current, pin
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
        return _OnStream(self._stream.record_event(), self._current)


class _OnStream:
    def __init__(self, event: Any, current: Callable[[], Any]) -> None:
        self._event, self._current = event, current

    def before_next(self) -> None:
        self._current().wait_event(self._event)

    def wait(self) -> None:
        self._event.synchronize()

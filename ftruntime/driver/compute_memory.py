"""The memory in which a rank computes: where its gradients, their sums and its state are.

Bytes there are a *block*: an array of numpy where that memory is the host's, else whatever the device has.
Copies of states are on the host in any case, since donors and checkpoints read them there.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import numpy as np

from ftruntime.memory import Bytes, Pool
from ftruntime.seams import AllReduce

from .background_checks import finite
from .ring_bytes import square_norm


class Place(Protocol):
    """Any thread may call, but only one at a time calls ``save`` and ``load``.

    device:  as torch names it
    pool:    memory of the host, fit for copies from here and to here
    near:    blocks are the host's own memory
    """

    device: str
    pool: Pool
    near: bool

    def take(self, size: int) -> Any:
        """A block of ``size`` uninitialised bytes."""

    def tensor(self, block: Any) -> Any:
        """``block`` as a tensor of bytes, for an all-reduce."""

    def mark(self) -> Any:
        """An event after the device work that this thread has queued; None if work is synchronous."""

    def norm(self, blocks: Sequence[Any], dtype: str) -> float:
        """The square norm of ``blocks``, some of which may be on the host. Equal bytes give equal bits."""

    def finite(self, block: Any, dtype: str) -> bool:
        """Whether ``block`` has no infinity or NaN."""

    def fetch(self, block: Any, after: Any = None) -> Bytes:
        """``block`` on the host, as it is after the mark ``after``; None: after the device work that this
        thread has queued."""

    def save(self, part: Any, into: Bytes, after: Any) -> None:
        """Copy a live part of the state to the host, concurrently with computation, and wait for the copy.
        ``after``: a mark that follows the part's last change."""

    def load(self, parts: Sequence[Any], state: Bytes) -> None:
        """Make ``state`` the content of all ``parts``, one behind the other."""

    def summing(self, make: Callable[[], AllReduce]) -> AllReduce:
        """Called first on the thread that sums: ``make`` its back end, on a stream of its own."""


class OnHost:
    """The host's own memory."""

    device, near = "cpu", True

    def __init__(self) -> None:
        self.pool = Pool()

    def take(self, size: int) -> Bytes:
        return self.pool.take(size)

    def tensor(self, block: Bytes) -> Any:
        import torch  # only an external all-reduce needs tensors

        return torch.from_numpy(block)

    def mark(self) -> None:
        return None

    def norm(self, blocks: Sequence[Bytes], dtype: str) -> float:
        return square_norm(blocks, dtype)

    def finite(self, block: Bytes, dtype: str) -> bool:
        return finite(block, dtype)

    def fetch(self, block: Any, after: Any = None) -> Bytes:
        return np.asarray(block)

    def save(self, part: Any, into: Bytes, after: Any) -> None:
        into[:] = np.asarray(part)

    def load(self, parts: Sequence[Any], state: Bytes) -> None:
        at = 0
        for part in parts:
            np.asarray(part)[:] = state[at : at + len(part)]  # unlike a memoryview, numpy releases the GIL
            at += len(part)

    def summing(self, make: Callable[[], AllReduce]) -> AllReduce:
        return make()

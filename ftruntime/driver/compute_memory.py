"""Abstracts the memory, of the host or of a GPU, that holds a rank's gradients, their sums and its state.

A *block* is a contiguous byte buffer in that memory: a NumPy array on a CPU, a tensor on a GPU. Copies of the
state are always in host memory, because donors and checkpoints read them there.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol, runtime_checkable

import numpy as np

from ftruntime.seams import AllReduce
from ftruntime.system.memory import Bytes, Pool

from .checksums import HASHED_BYTES, finite, streamed_check
from .ring_bytes import square_norm


class ComputeMemory(Protocol):
    """Allocates, reads and writes the memory of one device. Any thread may call it, but only one at a time
    calls ``save`` and ``load``.

    device:  the device's name in torch
    pool:    allocates host memory that is suited for copies to and from the device
    on_cpu:  whether blocks are the host's own memory
    """

    device: str
    pool: Pool
    on_cpu: bool

    def take(self, size: int) -> Any:
        """Allocate a block of ``size`` uninitialised bytes."""

    def tensor(self, block: Any) -> Any:
        """Return ``block`` as a tensor of bytes, for an all-reduce."""

    def mark(self) -> Any:
        """Return a device event that completes after the work that this thread has queued; None on a CPU."""

    def norm(self, blocks: Sequence[Any], dtype: str) -> float:
        """Return the squared norm of the buffers ``blocks``, some of which may be in host memory. The result
        is bitwise reproducible."""

    def finite(self, block: Any, dtype: str) -> bool:
        """Whether ``block`` has no infinity or NaN."""

    def fetch(self, block: Any, after: Any = None) -> Bytes:
        """Return the content of ``block`` in host memory, once the event ``after`` (see ``mark``) is over.
        Without an event, wait for the device work that this thread has queued."""

    def save(self, part: Any, into: Bytes, after: Any) -> None:
        """Copy ``part`` of the training state to the host buffer ``into``, overlapped with computation, and
        wait for the copy. It starts after the device event ``after``, which follows the part's last
        change."""

    def load(self, parts: Sequence[Any], state: Bytes) -> None:
        """Copy ``state`` into ``parts``, filling one after the other."""

    def summing(self, make: Callable[[], AllReduce]) -> AllReduce:
        """Create the all-reduce back end by calling ``make``, on a separate device stream. The all-reduce
        thread calls this before anything else."""


@runtime_checkable
class SharesLoopMemory(Protocol):
    """An optional interface of a device's ``ComputeMemory`` that can hand out what the training loop has
    freed. The reduced gradients then take the place of the activations (``device/sum_blocks.py``)."""

    def take(self, size: int) -> Any:
        """See ``ComputeMemory``. The block is a tensor, and belongs to this thread's current stream."""

    def mark(self) -> Any:
        """See ``ComputeMemory``."""

    def note_loop_stream(self) -> None:
        """Note that the training loop runs on this thread's current stream."""

    def on_loop_stream(self) -> AbstractContextManager[None]:
        """Return a context in which that stream is this thread's current one."""

    def after(self, *events: Any) -> Any:
        """Queue this thread's next work behind ``events``, of which any may be None, and return a mark."""


class DeviceQueue(Protocol):
    """The work that is queued on a device, which may wait for other ranks. A ``ComputeMemory`` may have one
    as its ``queue``. Only ``note_change`` calls the device, so the control thread can use all the rest.

    copies:  how many copies to the host have begun
    """

    copies: int

    def note_change(self) -> None:
        """Note that this thread has queued a change of the state."""

    def has_finished_change(self) -> bool:
        """Whether the device has carried out the latest change that was noted."""

    def launches_hold_gil(self) -> bool:
        """Whether a rank of this script falls silent when it waits for room in the queue."""

    def abort_collectives(self) -> None:
        """Begin to abort the replica's process groups on the device. They cannot be used again."""

    def extend_timeouts(self, seconds: float) -> None:
        """Let the collectives of those groups wait for at least ``seconds``, which may be infinite."""


def wait_for(*events: Any) -> None:
    """Block until the device has passed these results of ``ComputeMemory.mark``."""
    for event in events:
        if event is not None:
            event.synchronize()


def host_pieces(memory: ComputeMemory, block: Any, after: Any) -> Iterator[Bytes]:
    """Yield ``block`` piece by piece in host memory, once the event ``after`` is over. Pieces from a GPU
    share one pinned buffer, so each is valid only until the next is requested."""
    buffer = None if memory.on_cpu else memory.pool.take(HASHED_BYTES)
    for start in range(0, len(block), HASHED_BYTES):
        piece = block[start : start + HASHED_BYTES]
        if buffer is None:
            yield memory.fetch(piece)
        else:
            memory.save(piece, buffer[: len(piece)], after or memory.mark())
            yield buffer[: len(piece)]


def host_copy(memory: ComputeMemory, views: Sequence[Any]) -> Bytes:
    """Copy ``views`` into one block of the pool, which for a whole state is the one reserved for snapshots.
    Raises MemoryError."""
    block = memory.pool.take_of_reserve(sum(map(len, views)))
    after = memory.mark()
    at = 0
    for view in views:
        memory.save(view, block[at : at + len(view)], after)
        at += len(view)
    return block


def block_check(memory: ComputeMemory, block: Any, after: Any) -> bytes:
    """Return the 8-byte checksum of ``block``, read once the device event ``after`` is over."""
    return streamed_check(host_pieces(memory, block, after))


class OnHost:
    """Manages the gradients, sums and state of a rank that trains on a CPU, as NumPy arrays."""

    device = "cpu"
    on_cpu = True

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

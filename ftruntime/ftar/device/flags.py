"""Flags shared by the host and the kernel: a few words of pinned host memory (ftar/README.md).

Each word has one writer and only grows, across rounds and launches. So neither side ever resets a word, and a
stale value is recognisable:

    word          written by  means
    ------------  ----------  ---------------------------------------------------------------------
    TAIL          host        operations 0 .. n-1 are in the queue, and their data is in place
    ABORT         host        kernels of launches up to epoch n shall end
    PULSE         host        grows while the thread that could abort the round is running
    DEADLINE      host        nanoseconds that a kernel waits while neither TAIL nor PULSE grows; set once
    IDLE          host        unless 0, nanoseconds without work after which a kernel ends, and the host
                              launches it again later; then neither PULSE nor DEADLINE matters; set once
    OVER          host        operations 0 .. n-1 belong to rounds that have ended
    EXPIRED[b]    kernel      block b gave up in epoch n, and does nothing in later launches of it (!)
    HEAD[block]   kernel      the block has done its part of operations 0 .. n-1

Nothing the host writes may be changed by an atomic operation of the kernel: over PCIe it would be a read and
a write, and could undo what the host wrote in between. So the kernel loads those words, and stores its own.
"""

import threading
from typing import Any, Final

import numpy as np
import numpy.typing as npt

LINE: Final = 16  # words of a cache line of 128 bytes, which no two writers share
TAIL: Final = 0
ABORT: Final = 1
PULSE: Final = 2
DEADLINE: Final = 3
IDLE: Final = 4
OVER: Final = 5
HEADS: Final = LINE  # the HEAD of block 0; each block has its own cache line
EXPIRED: Final = HEADS + 1
DEFAULT_DEADLINE_S: Final = 60.0

BLOCKS: Final = 4  # thread blocks of the kernel on a GPU: in a model, two fall behind 400 Gbit/s
FIELDS: Final = 8  # words of an operation in the queue
UNIT: Final = 16  # bytes: offsets in the queue count these, so that the kernel may load whole vectors
EXACT_BYTES: Final = 64 << 10  # buckets up to this size, which may hold counts, keep their type on the wire

RECEIVED, OWN, SENT, KEPT, ELEMENTS = range(5)  # the words of an operation
ABSENT: Final = -1  # an offset that an operation does not have
ZEROS: Final = -2  # the share of a member that does not contribute: -0, which changes no sum, not even -0

Words = npt.NDArray[np.int64]


def padded(size: int) -> int:
    """Round ``size`` bytes up to a multiple of ``UNIT``."""
    return -(-size // UNIT) * UNIT


def words_of_flags(blocks: int) -> int:
    """Return the length, in words, of the flags for a kernel with ``blocks`` thread blocks."""
    return HEADS + blocks * LINE


class Flags:
    """The host's access to the ``flags`` and the operation ``queue``, which it shares with the kernel.

    flags:  int64[words_of_flags(blocks)];  queue: int64[slots, FIELDS]
    """

    def __init__(self, flags: Words, queue: Words, blocks: int) -> None:
        assert len(flags) == words_of_flags(blocks), "flags are of another number of blocks"
        assert queue.shape[1] == FIELDS
        assert len(queue) & (len(queue) - 1) == 0, "the kernel finds an operation's place by its low bits"
        self._flags = flags
        self._queue = queue
        self._heads = flags.data[HEADS::LINE]
        self._expired = flags.data[EXPIRED::LINE]
        self._fence = threading.Lock()
        self.set_deadline(DEFAULT_DEADLINE_S)

    @property
    def published(self) -> int:
        """The number of operations handed to the kernel so far, by ``publish`` or by the native loop."""
        return int(self._flags[TAIL])

    @property
    def addresses(self) -> tuple[int, int]:
        """The addresses of the flags and of the queue."""
        return self._flags.ctypes.data, self._queue.ctypes.data

    @property
    def expired_epoch(self) -> int:
        return max(self._expired)

    def set_deadline(self, seconds: float) -> None:
        self._flags[DEADLINE] = int(min(seconds * 1e9, 1 << 62))

    def set_idle_limit(self, seconds: float) -> None:
        self._flags[IDLE] = int(seconds * 1e9)

    def pulse(self) -> None:
        self._flags[PULSE] += 1

    @property
    def capacity(self) -> int:
        """The maximum number of operations that may be published and not yet done."""
        return len(self._queue)

    @property
    def done(self) -> int:
        """Return n such that operations 0 to n-1 are over: done by all thread blocks, or aborted."""
        return max(int(self._flags[OVER]), min(self._heads))

    def publish(self, fields: tuple[int, ...]) -> int:
        """Hand the next operation to the kernel; returns its number."""
        number = self.published
        assert number - self.done < len(self._queue), "the queue is full: an operation would be overwritten"
        self._queue[number % len(self._queue), : len(fields)] = fields
        self._order()
        self._flags[TAIL] = number + 1
        return number

    def abort(self, epoch: int) -> None:
        """Tell the kernels launched with an epoch (a count of rounds) of at most ``epoch`` to exit. They
        check this flag between operations and while they wait."""
        assert epoch >= self._flags[ABORT], "an abort cannot be taken back"
        self._flags[ABORT] = epoch

    def skip(self) -> None:
        """Mark all unfinished operations in the kernel's queue as over. No kernel may be running."""
        self._flags[OVER] = self.published

    def _order(self) -> None:
        """A memory fence: earlier stores become visible before later ones, on any processor."""
        for _ in range(2):
            with self._fence:
                pass


def shared(capacity: int, blocks: int, pin: bool) -> tuple[Flags, tuple[Any, Any]]:
    """Allocate the memory that host and kernel share. Return the host's ``Flags``, and the tensors (queue,
    flags) to pass to a kernel with ``blocks`` thread blocks."""
    import torch

    def words(count: int) -> Any:
        return torch.zeros(count, dtype=torch.int64, pin_memory=pin)

    queue = words(capacity * FIELDS).view(capacity, FIELDS)
    flags = words(words_of_flags(blocks))
    return Flags(flags.numpy(), queue.numpy(), blocks), (queue, flags)

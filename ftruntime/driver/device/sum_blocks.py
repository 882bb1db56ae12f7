"""Allocates a GPU's buffers for the reduced gradients from memory that the backward pass has just freed.

Note [Buffers for the reduced gradients]
torch's allocator gives a stream only the memory that was allocated on it before. So these buffers belong to
the stream of the training loop, as the activations do, and they are ordered with it as follows:

    the rank              who allocates, and when                  the all-reduce writes after
    --------------------  ---------------------------------------  ----------------------------------------
    computes gradients    whoever reports a bucket, just before    the bucket's event, which follows the
                                                                   loop's stream
    retries               nobody: it has those of the last round   the same event, and that round's norm
    sends zeros           the all-reduce thread, all at once       ``Summing.begins``

Freeing needs no event. The update reads the buffers on the loop's stream. The all-reduce, the norm and copies
to the host refer to them until the host has seen their kernels end.
"""

import threading
from collections.abc import Sequence
from typing import Any

from ftruntime.driver.compute_memory import SharesLoopMemory
from ftruntime.driver.ring_bytes import whole_units


class SumBlocks:
    """Holds a block of ``memory`` for the reduced gradients of each bucket of ``sizes`` bytes.

    is_free:  set when nobody holds the blocks any more, or when nobody should wait for that
    """

    def __init__(self, memory: SharesLoopMemory, sizes: Sequence[int]) -> None:
        self._memory = memory
        self.sizes = sizes
        self._blocks: dict[int, Any] = {}
        self.is_free = threading.Event()

    def __del__(self) -> None:
        self._blocks.clear()
        self.is_free.set()

    def reserve(self, bucket: int, event: Any) -> Any:
        """Allocate the block of ``bucket``, whose gradient is complete after ``event``. Return an event after
        which the gradient is complete and the block may be written."""
        return self._memory.after(self._allocate([bucket]), event)

    def reserve_all(self) -> Any:
        """Allocate all blocks, and return the event after which they may be written."""
        return self._allocate(range(len(self.sizes)))

    def _allocate(self, buckets: Sequence[int]) -> Any:
        with self._memory.on_loop_stream():
            for bucket in buckets:
                if bucket not in self._blocks:  # a round of zeros may do this beside a pass
                    self._blocks.setdefault(bucket, self._memory.take(whole_units(self.sizes[bucket])))
            return self._memory.mark()  # kernels that are queued there may still use that memory

    def padded(self, bucket: int) -> Any:
        """Return the reserved block of ``bucket``, which is padded to a multiple of 16 bytes."""
        return self._blocks[bucket]

    def exact(self, bucket: int) -> Any:
        return self._blocks[bucket][: self.sizes[bucket]]

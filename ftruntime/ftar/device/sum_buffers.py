"""Buffers for the summed gradients, into which the left neighbour writes finished chunks directly
(ftar/README.md).

A buffer holds all buckets of a round and is registered once. It is free again when no view of it is left, so
holding a view is enough to keep it out of use while a late write may still land there.
"""

import itertools
import threading
from collections.abc import Sequence
from typing import Final

import torch

from ftruntime.system.memory import mapped

from ._driver_memory import gpu_bytes
from .flags import padded

ALIGNMENT_BYTES: Final = 512
MAX_BUFFERS: Final = 3  # this round's, the previous one's, and a failed one's that may still be written to


def offsets(sizes: Sequence[int]) -> list[int]:
    """Return the offset of each bucket in a buffer, followed by the buffer's total size."""
    return [0, *itertools.accumulate(-(-size // ALIGNMENT_BYTES) * ALIGNMENT_BYTES for size in sizes)]


def allocate(size: int, device: torch.device) -> torch.Tensor:
    """Allocate ``size`` uninitialised bytes that a NIC can register. Host memory gets huge pages if the
    system has them."""
    if device.type == "cpu":
        return torch.frombuffer(mapped(size), dtype=torch.uint8)
    return gpu_bytes(size, device)


class SumBuffers:
    """A thread-safe pool of at most ``MAX_BUFFERS`` output buffers for all-reduces on ``device``.

    On a GPU the pool stays empty unless ``on_gpu_too`` is set. If it is, the first use allocates all buffers.
    A buffer allocated only after a failure might not fit, and all survivors would run out of memory at once.
    """

    def __init__(self, device: torch.device, on_gpu_too: bool = False) -> None:
        self._device = device
        self._most = MAX_BUFFERS if on_gpu_too or device.type == "cpu" else 0
        self._buffers: list[tuple[torch.Tensor, int]] = []  # each with its reference count when it is free
        self._lock = threading.Lock()

    def take(self, sizes: Sequence[int]) -> list[torch.Tensor] | None:
        """Return a view of a free buffer for each bucket, padded to 16 bytes, or None if all buffers are in
        use."""
        *starts, total = offsets(sizes)
        with self._lock:
            free = (b for b, count in self._buffers if len(b) >= total and _references(b) == count)
            buffer = next(free, None)
            if buffer is None:
                if len(self._buffers) == self._most or not total:
                    return None
                for _ in range(1 if self._device.type == "cpu" else MAX_BUFFERS - len(self._buffers)):
                    made = allocate(total, self._device)
                    self._buffers.append((made, _references(made)))
                buffer = self._buffers[-1][0]
            return [buffer[start : start + padded(size)] for start, size in zip(starts, sizes, strict=True)]

    def buffer_of(self, sums: Sequence[torch.Tensor], sizes: Sequence[int]) -> torch.Tensor | None:
        """Return the pool's buffer if ``sums`` are views of one, laid out as by ``take(sizes)``; else
        None."""
        if not self._buffers:  # and ``sums`` may not be allocated yet
            return None
        placed = zip(sums, offsets(sizes), sizes, strict=False)
        bases = {tensor.data_ptr() - start for tensor, start, size in placed if size}
        return next((buffer for buffer, _ in self._buffers if bases == {buffer.data_ptr()}), None)


def _references(tensor: torch.Tensor) -> int:
    return int(torch._C._storage_Use_Count(tensor.untyped_storage()._cdata))

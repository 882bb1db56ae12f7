"""Holds all that differs between a GPU and a CPU while the gradients of a step are collected."""

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext

import torch

from ._bucket_parts import Reduction


class GpuStreams:
    """Lets a side stream wait for all-reduces, so that neither the host nor the backward pass does."""

    def __init__(self, device: torch.device) -> None:
        self._index = device.index
        self._side = torch.Stream(device)

    def current(self) -> torch.Stream:
        return torch._C._accelerator_getStream(self._index)  # for each gradient, so without checks

    def would_block(self, reductions: Sequence[Reduction]) -> bool:
        return False

    def finishing(self, reductions: Sequence[Reduction]) -> AbstractContextManager[object]:
        """Return the context in which to finish ``reductions``."""
        for reduction in reductions:
            if reduction.bucket is not None:
                reduction.bucket()  # the side stream could not reuse the memory of the activations
                reduction.values.record_stream(self._side)
        self._side.wait_stream(self.current())
        return self._side

    def join(self) -> None:
        self.current().wait_stream(self._side)


class CpuStreams:
    """Has no streams, and polls the all-reduces instead."""

    def current(self) -> torch.Stream | None:
        return None

    def would_block(self, reductions: Sequence[Reduction]) -> bool:
        return not all(reduction.is_done() for reduction in reductions)

    def finishing(self, reductions: Sequence[Reduction]) -> AbstractContextManager[object]:
        return nullcontext()

    def join(self) -> None:
        """Return at once, since the host has finished the all-reduces itself."""


class GradientStreams:
    """Knows the streams on which autograd has delivered gradients outside FSDP. A CPU has none.

    A gradient's memory returns to its stream when it is freed, or autograd has recorded that stream on it.
    ``record_stream`` could replace this class, but would also act on the memory pools of CUDA graphs.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._has_streams = device.type != "cpu"
        self._seen: set[torch.Stream] = set()

    def note_arrival(self) -> None:
        if self._has_streams:
            self._seen.add(self._current())

    def before_free(self) -> None:
        """Make them wait for the current stream, which has yet to read the gradients that are freed next."""
        for stream in self._seen:
            if stream != (current := self._current()):
                stream.wait_stream(current)

    def _current(self) -> torch.Stream:
        return torch._C._accelerator_getStream(self._device.index)


class GpuAllocator:
    """Reads the counters of torch's caching allocator."""

    def __init__(self, device: torch.device) -> None:
        self._device = device

    def allocated_bytes(self) -> tuple[int, int, int]:
        """Return what is allocated now, its peak, and the sum of all allocations so far."""
        # ``memory_stats`` would flatten and sort over a hundred counters, four times in each step.
        stats = torch._C._accelerator_getDeviceStats(self._device.index)["allocated_bytes"]["all"]
        return stats["current"], stats["peak"], stats["allocated"]

    def capacity_bytes(self) -> int:
        """Return the memory that other processes and libraries leave to the allocator."""
        accelerator = torch.accelerator
        return accelerator.get_memory_info(self._device)[0] + accelerator.memory_reserved(self._device)


class CpuAllocator:
    """Has room for all buckets, because a CPU allocates them before the step."""

    def allocated_bytes(self) -> tuple[int, int, int]:
        return 0, 0, 0

    def capacity_bytes(self) -> int:
        return 1 << 62

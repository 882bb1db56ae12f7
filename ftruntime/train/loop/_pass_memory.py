"""Finds how much of a GPU's memory is free for early buckets at the peak of a step.

The allocator's peak belongs to the script, and is never reset here. So a new peak without buckets may hide
below an earlier one with them, and must then be estimated.
"""

from __future__ import annotations

from typing import Final

import torch

RESERVE: Final = 1 / 16  # of the memory, for the gaps between the allocator's blocks
GROWTH_MARGIN: Final = 4  # what a pass recomputes, such as attention, may grow faster than what it has kept


class PassMemory:
    """Follows the peak that the steps on ``device`` would have without early buckets.

    has_grown:  whether that peak may have risen since the last call of ``free_bytes``
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self.has_grown = False
        self._usable_bytes = 0
        self._peak_bytes = 0
        self._seen_peak_bytes = 0  # the allocator's, with the buckets
        self._idle_bytes = 0  # that were allocated before the last forward pass
        self._start_bytes = 0  # the most that were allocated when a backward pass began
        self._activation_bytes = 0  # the most that a forward pass has added
        self._offset_bytes: int | None = None  # with all allocations so far, bounds the memory after the pass

    def _allocated_bytes(self) -> tuple[int, int, int]:
        """Return what is allocated now, its peak, and the sum of all allocations so far."""
        # ``memory_stats`` would flatten and sort over a hundred counters, four times in each step.
        stats = torch._C._accelerator_getDeviceStats(self._device.index)["allocated_bytes"]["all"]
        return stats["current"], stats["peak"], stats["allocated"]

    def begin_microbatch(self) -> None:
        self._idle_bytes = self._allocated_bytes()[0]
        self._offset_bytes = None

    def begin_pass(self, bucket_bytes: int) -> bool:
        """Return whether the planned ``bucket_bytes`` fit, also if this pass is larger than any before."""
        start_bytes = self._allocated_bytes()[0]
        growth_bytes = start_bytes - self._start_bytes
        if growth_bytes <= max(1 << 20, self._activation_bytes // 100):
            return True
        # A pass grows like its activations. Other memory, such as buffers of the last round that another
        # thread has yet to free, only adds to the peak.
        activation_bytes = max(start_bytes - self._idle_bytes, self._activation_bytes)
        factor = max(0, self._peak_bytes - self._start_bytes) / max(1, self._activation_bytes)
        pass_growth_bytes = int(factor * min(growth_bytes, activation_bytes - self._activation_bytes))
        least_bytes = self._peak_bytes + growth_bytes
        self._raise_peak(min(least_bytes + pass_growth_bytes, self._seen_peak_bytes))
        self.has_grown = True
        self._start_bytes = start_bytes
        self._activation_bytes = activation_bytes
        return least_bytes + GROWTH_MARGIN * pass_growth_bytes + bucket_bytes <= self._usable_bytes

    def end_pass(self, bucket_bytes: int) -> None:
        """Note the peak before the script can reset it. Early buckets hold ``bucket_bytes``."""
        current_bytes, peak_bytes, total_bytes = self._allocated_bytes()
        self._note_peak(peak_bytes, bucket_bytes)
        self._offset_bytes = current_bytes - bucket_bytes - total_bytes

    def end_body(self, bucket_bytes: int) -> None:
        """Note the peak of what has followed the pass, while early buckets held ``bucket_bytes``."""
        _, peak_bytes, total_bytes = self._allocated_bytes()
        self._note_peak(peak_bytes, bucket_bytes)
        if self._offset_bytes is not None:
            self._raise_peak(min(self._offset_bytes + total_bytes, peak_bytes - bucket_bytes))

    def _note_peak(self, peak_bytes: int, bucket_bytes: int) -> None:
        if peak_bytes != self._seen_peak_bytes:
            self._seen_peak_bytes = peak_bytes
            self._raise_peak(peak_bytes - bucket_bytes)

    def _raise_peak(self, peak_bytes: int) -> None:
        if peak_bytes > self._peak_bytes:
            self._peak_bytes = peak_bytes
            self.has_grown = True

    def free_bytes(self) -> int:
        accelerator, device = torch.accelerator, self._device
        own_bytes = accelerator.get_memory_info(device)[0] + accelerator.memory_reserved(device)
        self._usable_bytes = int((1 - RESERVE) * own_bytes)
        self.has_grown = False
        return self._usable_bytes - self._peak_bytes

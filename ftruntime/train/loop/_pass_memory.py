"""Finds how much of a GPU's memory is free for early buckets at the peak of a step.

The allocator's peak belongs to the script, and is never reset here.
"""

from __future__ import annotations

from typing import Final

import torch

RESERVE: Final = 1 / 16  # of the memory, for the gaps between the allocator's blocks


class PassMemory:
    """Follows the peak that the steps on ``device`` would have without early buckets."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._peak_bytes = 0
        self._seen_peak_bytes = 0  # the allocator's, with the buckets
        self._idle_bytes = 0  # that were allocated before the last forward pass
        self._start_bytes = 0  # that were allocated when the largest backward pass began
        self._activation_bytes = 0  # of that pass

    def begin_microbatch(self) -> None:
        self._idle_bytes = torch.accelerator.memory_allocated(self._device)

    def begin_pass(self) -> bool:
        """Return whether this pass begins with more memory than any before, so that its peak is unknown."""
        start_bytes = torch.accelerator.memory_allocated(self._device)
        growth_bytes = start_bytes - self._start_bytes
        if growth_bytes <= max(1 << 20, self._activation_bytes // 100):
            return False
        # The new peak may hide below one with buckets. Assume that the pass has grown like its activations.
        factor = max(1.0, (self._peak_bytes - self._idle_bytes) / max(1, self._activation_bytes))
        hidden_bytes = min(self._peak_bytes + int(factor * growth_bytes), self._seen_peak_bytes)
        self._peak_bytes = max(self._peak_bytes, hidden_bytes)
        self._start_bytes = start_bytes
        self._activation_bytes = start_bytes - self._idle_bytes
        return True

    def note_peak(self, bucket_bytes: int) -> bool:
        """Return whether the peak has risen, in a step whose early buckets have taken ``bucket_bytes``."""
        before = self._peak_bytes
        peak_bytes = torch.accelerator.max_memory_allocated(self._device)
        if peak_bytes != self._seen_peak_bytes:
            self._seen_peak_bytes = peak_bytes
            self._peak_bytes = max(before, peak_bytes - bucket_bytes)
        return self._peak_bytes > before

    def free_bytes(self) -> int:
        accelerator, device = torch.accelerator, self._device
        usable_bytes = accelerator.get_memory_info(device)[0] + accelerator.memory_reserved(device)
        return int((1 - RESERVE) * usable_bytes) - self._peak_bytes

"""Finds the moments of a backward pass from which buckets fit into the memory that activations have freed.

The allocator's peak belongs to the script, and is never reset here. So the memory of a stretch of the pass is
bounded by what was allocated when it began, plus all that it has allocated.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

import torch

NEVER: Final = 1 << 40  # a tick that no pass reaches


class PassMemory:
    """Measures the memory of ``device`` between the ticks of a pass. ``peak_bytes`` is that of all steps."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self.peak_bytes = 0
        self._needed_bytes: list[int] = []  # from each tick to the next, without the buckets
        self._offset_bytes: int | None = None
        self._start_bytes = 0  # that were allocated when the measured pass began
        self._is_measuring = False

    def begin_pass(self, is_due: bool, may_be_smaller: bool) -> bool:
        """Return whether this pass has more activations than the measured one, whose ticks then do not suit
        it. Such a pass is always measured, and another if that ``is_due``."""
        start_bytes = self._allocated_bytes()[0]
        slack_bytes = max(1 << 20, start_bytes // 100)
        is_larger = start_bytes > self._start_bytes + slack_bytes
        is_smaller = start_bytes < self._start_bytes - slack_bytes
        self._is_measuring = is_larger or (is_due and (may_be_smaller or not is_smaller))
        if self._is_measuring:
            self._start_bytes = start_bytes
            self._needed_bytes = []
        self.begin_stretch(0)
        return is_larger

    def begin_stretch(self, bucket_bytes: int) -> None:
        """Begin to measure. ``bucket_bytes`` of the allocated memory are due to early buckets."""
        if self._is_measuring:
            current_bytes, total_bytes = self._allocated_bytes()
            self._offset_bytes = current_bytes - total_bytes - bucket_bytes

    def end_stretch(self) -> None:
        if self._offset_bytes is not None:
            self._needed_bytes.append(self._offset_bytes + self._allocated_bytes()[1])
            self._offset_bytes = None

    def _allocated_bytes(self) -> tuple[int, int]:
        """Return what is allocated now, and the sum of all allocations so far."""
        stats = torch.accelerator.memory_stats(self._device)
        return stats.get("allocated_bytes.all.current", 0), stats.get("allocated_bytes.all.allocated", 0)

    def first_ticks(self, sizes: Iterable[int]) -> Iterator[int]:
        """Yield for each of the buckets' ``sizes`` the tick from which it and all before it fit, or NEVER.

        They must stay below the peak until the loop's body ends. They must also fit on top of the peak,
        because a later step may do more after its pass, such as an evaluation.
        """
        accelerator = torch.accelerator
        self.peak_bytes = max(self.peak_bytes, accelerator.max_memory_allocated(self._device))
        usable_bytes = accelerator.get_memory_info(self._device)[0] + accelerator.memory_reserved(
            self._device
        )
        held_bytes = 0
        for size in sizes:
            held_bytes += size
            room_bytes = self.peak_bytes - held_bytes - size  # rescaling takes a temporary copy
            tick = len(self._needed_bytes)
            while tick and self._needed_bytes[tick - 1] <= room_bytes:
                tick -= 1
            fits = tick < len(self._needed_bytes) and self.peak_bytes + held_bytes <= usable_bytes
            yield tick if fits else NEVER

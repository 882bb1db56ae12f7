"""A time limit for a rank's own kernels, which does not run out while the rank is frozen."""

from typing import Final

MIN_POLLS: Final = 8


class Deadline:
    """Passes after ``limit_s`` of polling from ``now`` on.

    A long gap between two polls counts only in part. A signal or a call with the GIL has then stopped this
    thread, and also the one that launches or runs the kernel.
    """

    def __init__(self, limit_s: float, now: float) -> None:
        self.longest_gap_s = limit_s / MIN_POLLS
        self._left_s = limit_s
        self._polled_s = now

    def has_passed(self, now: float) -> bool:
        self._left_s -= min(now - self._polled_s, self.longest_gap_s)
        self._polled_s = now
        return self._left_s <= 0

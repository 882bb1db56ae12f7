"""Keeps a loop running while a disk stalls, as a network mount can."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final, TypeVar

from .checkpoints.deadline import within

WAIT_S: Final = 2.0
T = TypeVar("T")


class DiskCalls:
    """Runs the file operations of one disk in order on other threads, so a stall cannot block the caller.

    The caller waits only briefly for an operation, and not at all while an earlier one is overdue. If no
    result comes in time, both methods raise TimeoutError, which callers treat like a full disk.
    """

    def __init__(self) -> None:
        self._newest_ended = threading.Event()
        self._newest_ended.set()

    def unless_stalled(self, act: Callable[[], T]) -> T:
        """Run ``act`` and return its result. If an earlier call is still stalled, raise TimeoutError without
        queueing ``act``, so that the caller may retry."""
        if not self._newest_ended.is_set():
            raise TimeoutError("the storage does not answer")
        return self.sooner_or_later(act)

    def sooner_or_later(self, act: Callable[[], T]) -> T:
        """Queue ``act`` and return its result. After a TimeoutError, it still runs once the disk answers."""
        earlier_ended = self._newest_ended
        ended = self._newest_ended = threading.Event()

        def in_turn() -> T:
            earlier_ended.wait()
            try:
                return act()
            finally:
                ended.set()

        return within(WAIT_S if earlier_ended.is_set() else 0.0, in_turn)


RUN_FOLDER: Final = DiskCalls()  # a launcher has one folder, whose files all stall together

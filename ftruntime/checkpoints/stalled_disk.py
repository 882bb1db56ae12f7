"""Keeps a loop running while a disk stalls, as a network mount can."""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from .deadline import within

WAIT_S: Final = 2.0
MOMENT_S: Final = 0.1  # in which a healthy disk writes a small file


class DiskCalls:
    """Runs the file operations of one disk in order on other threads, so a stall cannot block the caller.

    The caller waits only briefly for an operation, and not at all while an earlier one is overdue. Callers
    treat the TimeoutError of a stall like a full disk.
    """

    def __init__(self) -> None:
        self._newest_ended = threading.Event()
        self._newest_ended.set()
        self._idle_at_s = 0.0

    def unless_stalled[T](self, act: Callable[[], T]) -> T:
        """Run ``act`` and return its result. If an earlier call is still stalled, raise TimeoutError without
        queueing ``act``, so that the caller may retry."""
        if not self._newest_ended.is_set():
            raise TimeoutError("the storage does not answer")
        return self.sooner_or_later(act)

    def sooner_or_later[T](self, act: Callable[[], T]) -> T:
        """Queue ``act`` and return its result. After a TimeoutError, it still runs once the disk answers."""
        return self._queue(act, WAIT_S if self._newest_ended.is_set() else 0.0)

    def in_background(self, act: Callable[[], None]) -> None:
        """Queue ``act``, which must handle its own errors. If the disk has been busy for ``WAIT_S``, raise
        TimeoutError without queueing it."""
        if not self._newest_ended.is_set() and time.monotonic() - self._idle_at_s > WAIT_S:
            raise TimeoutError(f"the storage has not answered all writes within {WAIT_S:.0f} s")
        with suppress(TimeoutError):
            self._queue(act, MOMENT_S)  # without any wait, a fast caller could queue thousands of threads

    def _queue[T](self, act: Callable[[], T], wait_s: float) -> T:
        if self._newest_ended.is_set():
            self._idle_at_s = time.monotonic()
        earlier_ended = self._newest_ended
        ended = self._newest_ended = threading.Event()

        def in_turn() -> T:
            earlier_ended.wait()
            try:
                return act()
            finally:
                ended.set()

        return within(wait_s, in_turn)


RUN_FOLDER: Final = DiskCalls()  # a launcher has one folder, whose files all stall together

"""Keeps a launcher's loop running while the disk of the run's folder stalls, as a network mount can.

The calls are made in order, on other threads. The loop waits for each only briefly, and not at all while an
earlier one is overdue. Both functions then raise TimeoutError, which callers treat like a full disk.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final, TypeVar

from .checkpoints.deadline import within

WAIT_S: Final = 2.0
T = TypeVar("T")
_newest_ended = threading.Event()
_newest_ended.set()


def unless_stalled(act: Callable[[], T]) -> T:
    """Return the result of ``act``. It is not called while the disk stalls, so the caller may repeat it."""
    if not _newest_ended.is_set():
        raise TimeoutError("the storage does not answer")
    return sooner_or_later(act)


def sooner_or_later(act: Callable[[], T]) -> T:
    """Return the result of ``act``. After a TimeoutError it still takes effect when the disk answers."""
    global _newest_ended
    earlier_ended = _newest_ended
    ended = _newest_ended = threading.Event()

    def in_turn() -> T:
        earlier_ended.wait()
        try:
            return act()
        finally:
            ended.set()

    return within(WAIT_S if earlier_ended.is_set() else 0.0, in_turn)

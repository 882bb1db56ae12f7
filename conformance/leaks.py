"""Detects threads that a back end leaves running after a test (guarantee 12)."""

import threading
import time
from typing import Final

GRACE_S: Final = 5.0  # for threads that are ending


def running() -> frozenset[threading.Thread]:
    return frozenset(threading.enumerate())


def left_behind(before: frozenset[threading.Thread]) -> str:
    """Wait for the threads that are not in ``before`` to end. Return the names of any that stay, or ""."""
    until = time.monotonic() + GRACE_S
    while left := running() - before:
        if time.monotonic() > until:
            return ", ".join(sorted(thread.name for thread in left))
        time.sleep(0.01)
    return ""

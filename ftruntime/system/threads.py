"""Starts the threads of a rank, and gives each the rank's device.

A thread begins with device 0. Python collects garbage on whichever thread allocates, and freeing an object of
torch's can switch devices and back. So even a thread that uses no device could create a context on GPU 0.
"""

import contextlib
import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

_setters: dict[int, Callable[[], object]] = {}  # by process, since a forked loader worker cannot use a device


def choose_device(set_device: Callable[[], object]) -> None:
    """Register ``set_device`` to be called at the start of each later ``RankThread`` or pool thread."""
    _setters[os.getpid()] = set_device


def use_device() -> None:
    """Set the calling thread's current device to the one from ``choose_device``, if that was called."""
    if (set_device := _setters.get(os.getpid())) is not None:
        with contextlib.suppress(RuntimeError):  # a rank whose GPU has failed needs its threads to say so
            set_device()


class RankThread(threading.Thread):
    """A thread that makes the rank's device its current device before it runs."""

    def run(self) -> None:
        use_device()
        super().run()


def thread_pool(workers: int, name: str) -> ThreadPoolExecutor:
    """Return a thread pool in which each thread starts by making the rank's device its current device."""
    return ThreadPoolExecutor(workers, name, initializer=use_device)

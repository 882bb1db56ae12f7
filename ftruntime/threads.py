"""Starts the threads of a rank, and gives each the rank's device.

A thread begins with device 0. Python collects garbage on whichever thread allocates, and freeing an object of
torch's can switch devices and back. So even a thread that uses no device could create a context on GPU 0.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

_setters: dict[int, Callable[[], object]] = {}  # by process, since a forked loader worker cannot use a device


def choose_device(set_device: Callable[[], object]) -> None:
    """Let every thread that this process starts here from now on call ``set_device`` first."""
    _setters[os.getpid()] = set_device


def use_device() -> None:
    """Make the chosen device, if there is one, that of the calling thread."""
    if (set_device := _setters.get(os.getpid())) is not None:
        with contextlib.suppress(RuntimeError):  # a rank whose GPU has failed needs its threads to say so
            set_device()


class RankThread(threading.Thread):
    """A thread that begins with the rank's device."""

    def run(self) -> None:
        use_device()
        super().run()


def thread_pool(workers: int, name: str) -> ThreadPoolExecutor:
    """Return a pool whose threads begin with the rank's device."""
    return ThreadPoolExecutor(workers, name, initializer=use_device)

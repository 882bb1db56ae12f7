"""Watches and ends the processes of this machine."""

import os
import subprocess
import time
from collections.abc import Callable, Iterable
from typing import Protocol

from ftruntime.observe import say
from ftruntime.protocol.ids import Position
from ftruntime.wire import Loop
from ftruntime.wire.loop import READ

from .families import KILL_S
from .pidfd import pidfd

REAL_RANKS = "FTHSDP_REAL_RANKS"


def rank_of(position: Position) -> Position:
    """Return the rank that runs in the launcher's process at ``position``. The two differ only in a dry run
    that starts some of a replica's ranks."""
    ranks = os.environ.get(REAL_RANKS, "").split(",")
    return int(ranks[position]) if position < len(ranks) and ranks[position].isdecimal() else position


class Process(Protocol):
    """The part of ``subprocess.Popen`` that a launcher uses."""

    @property
    def pid(self) -> int: ...
    def poll(self) -> int | None: ...
    def wait(self, timeout: float, /) -> int: ...
    def terminate(self) -> None: ...
    def kill(self) -> None: ...


def watch(loop: Loop, process: Process, exited: Callable[[], object]) -> None:
    """Call ``exited`` once, when ``process`` is gone. It waits on a pidfd. Raises OSError."""
    descriptor = pidfd(process.pid)

    def readable(mask: int) -> None:
        loop.forget(descriptor)
        os.close(descriptor)
        exited()

    loop.watch(descriptor, READ, readable)


def kill_all(processes: Iterable[Process]) -> None:
    """Kill ``processes`` and wait for them. Reports those that are still there after ``KILL_S``."""
    killed = list(processes)
    for process in killed:
        process.kill()
    deadline = time.monotonic() + KILL_S
    for process in killed:
        try:
            process.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            say(f"process {process.pid} was killed and does not end: it hangs in a driver or at a disk")

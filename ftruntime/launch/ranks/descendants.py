"""Finds and ends the processes that ranks have started, because a dead rank's child would keep its GPU.

A child may change its parent, its session and its environment, so none of these identifies it. But it
inherits its limits, and Linux does not enforce RLIMIT_LOCKS, so a random number there tags a replica's
processes.

This file is also the program of the janitor, which ends all marked processes when the launcher is killed. So
it imports only the standard library.
"""

import contextlib
import ctypes
import os
import resource
import signal
import sys
import time
from collections.abc import Collection, Iterable
from typing import Final

RLIMIT_LOCKS: Final = 10
PR_SET_PDEATHSIG: Final = 1
MARKS: Final = 1 << 20  # of one launcher or node: one for each replica
JANITOR_ROUNDS: Final = 100  # a process may fork while the others are killed
JANITOR_PAUSE_S: Final = 0.05


def mark(pid: int, number: int) -> None:
    """Tag a process and its future children with ``number``. If that fails, ``find`` can find them only by
    their session id."""
    with contextlib.suppress(OSError, ValueError):
        resource.prlimit(pid, RLIMIT_LOCKS, (number, resource.RLIM_INFINITY))


def marks_of(pid: int) -> range:
    """Return the tag of a process as ``find`` takes it. The range is empty if it has none."""
    with contextlib.suppress(OSError):
        if (number := resource.prlimit(pid, RLIMIT_LOCKS)[0]) >= MARKS * MARKS:
            return range(number, number + 1)
    return range(0)


def find(marks: range, sessions: Collection[int] = ()) -> dict[int, float]:
    """Find the living processes that have one of ``marks`` or are in one of ``sessions``, and return their
    CPU seconds by pid. This cannot block on a lock held by a process that hangs in a device driver.
    """
    found = {}
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        with contextlib.suppress(OSError):
            if os.getsid(pid) in sessions or resource.prlimit(pid, RLIMIT_LOCKS)[0] in marks:
                with open(f"/proc/{pid}/stat", "rb") as file:
                    fields = file.read().rpartition(b")")[2].split()
                # A zombie holds its descriptors until its last thread has ended.
                if fields[0] != b"Z" or int(fields[17]) > 1:
                    found[pid] = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
    return found


def send(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(OSError):
            os.kill(pid, number)


def janitor_command(first_mark: int) -> list[str]:
    return [sys.executable, "-I", "-S", __file__, str(os.getpid()), str(first_mark)]


def _janitor(parent: int, first_mark: int) -> None:
    """Wait until the process ``parent`` has ended, then kill the ranks that it has tagged with ``mark``, and
    their descendants."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # schedulers signal all processes
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGHUP)
    while os.getppid() == parent:
        signal.sigwait([signal.SIGHUP])
    for _ in range(JANITOR_ROUNDS):
        if not (left := find(range(first_mark, first_mark + MARKS))):
            return
        send(left, signal.SIGKILL)
        time.sleep(JANITOR_PAUSE_S)


if __name__ == "__main__":
    _janitor(*map(int, sys.argv[1:]))

"""Tracks the rank processes on this machine and all their descendants, so that none is left running."""

import contextlib
import os
import secrets
import signal
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable
from typing import Final

from ftruntime.observe import say
from ftruntime.protocol.ids import Replica
from ftruntime.wire import Loop

from . import descendants, traffic
from .descendants import MARKS

KILL_S: Final = 10.0  # a killed process is gone sooner, unless it hangs in the kernel
GRACE_S: Final = 0.2  # for the helpers that free a dead process's shared memory; they ignore SIGTERM
POLL_S: Final = 0.02
WORKING_SHARE: Final = 0.05  # of one core; the background threads of a waiting rank use up to about 0.02
WORKING_BYTES_PER_S: Final = 10_000  # heartbeats and log lines are less


class Families:
    """Tracks and cleans up each replica's processes on this host: its ranks and all their descendants."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._first_mark = MARKS * (MARKS + secrets.randbelow(1 << 40))
        self._sessions = defaultdict[Replica, set[int]](set)  # each rank leads one
        self._last_look: dict[Replica, tuple[float, dict[int, float]]] = {}
        self._moved: dict[Replica, dict[int, dict[str, int]]] = {}  # at the last look
        self._janitor: subprocess.Popen[bytes] | None = None

    def add(self, replica: Replica, pid: int) -> None:
        """Start tracking the new rank process ``pid``, and its future descendants, as part of ``replica``."""
        descendants.mark(pid, self._first_mark + replica)
        self._sessions[replica].add(pid)
        self._last_look[replica] = self._loop.now(), {}
        if self._janitor is None:
            with contextlib.suppress(OSError):  # the next rank tries again
                command = descendants.janitor_command(self._first_mark)
                self._janitor = subprocess.Popen(command, start_new_session=True)

    def computes(self, replica: Replica) -> bool:
        """Return whether any process of ``replica`` has computed or moved data since the last call."""
        if replica not in self._sessions:
            return False
        then, before = self._last_look[replica]
        now, found = self._last_look[replica] = self._loop.now(), self._find(replica)
        moved_before = self._moved.get(replica, {})
        moved = self._moved[replica] = traffic.moved_bytes(found)

        def works(pid: int) -> bool:
            earlier = moved_before.get(pid, {})
            new_bytes = sum(count - earlier.get(name, 0) for name, count in moved[pid].items())
            cpu_s = found[pid] - before.get(pid, 0.0)
            return cpu_s > WORKING_SHARE * (now - then) or new_bytes > WORKING_BYTES_PER_S * (now - then)

        # Each process is judged alone: in a sum, the many waiting ranks of a host would look like work.
        return any(map(works, found))

    def interrupt(self, replica: Replica, number: int) -> None:
        for rank in sorted(self._sessions.get(replica, ())):
            with contextlib.suppress(OSError):  # it has ended
                os.killpg(rank, number)

    def release(self) -> None:
        """Let the processes that the ranks have left run on, as an upload in the background must."""
        self._sessions.clear()

    def sweep(self, replica: Replica, then: Callable[[], object]) -> None:
        """End the processes that the exited ranks of ``replica`` left; call ``then`` when all are gone."""
        ranks = self._sessions.get(replica)
        began = self._loop.now()

        def look(pause_s: float) -> None:
            # Another sweep may have ended first, and the next life may have begun.
            left = self._find(replica) if ranks and self._sessions.get(replica) is ranks else {}
            if not left:
                if self._sessions.get(replica) is ranks:
                    self._sessions.pop(replica, None)
                then()
                return
            waited_s = self._loop.now() - began
            descendants.send(left, signal.SIGTERM if waited_s < GRACE_S else signal.SIGKILL)
            if waited_s > KILL_S:
                pause_s = KILL_S
                say(
                    f"replica {replica} waits for process {min(left)}, which a rank has left: it does not end"
                )
            self._loop.after(pause_s, lambda: look(pause_s))

        look(POLL_S)

    def close(self) -> None:
        """End the leftover processes of all replicas. The ranks themselves should have exited already."""
        began = time.monotonic()
        while left := [pid for replica in self._sessions for pid in self._find(replica)]:
            waited_s = time.monotonic() - began
            if waited_s > KILL_S:
                say(f"process {min(left)}, which a rank has left, was killed and does not end")
                break
            descendants.send(left, signal.SIGTERM if waited_s < GRACE_S else signal.SIGKILL)
            time.sleep(POLL_S)
        self._sessions.clear()
        if self._janitor is not None:
            self._janitor.kill()
            self._janitor.wait()

    def _find(self, replica: Replica) -> dict[int, float]:
        number = self._first_mark + replica
        return descendants.find(range(number, number + 1), self._sessions[replica])

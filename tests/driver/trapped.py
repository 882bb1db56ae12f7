"""A driver that dies or stops when it reaches a fault point at which the test has set a trap.

The points are those of ``faultinject.points``, recognised as the emulator does it. Traps are files in a
folder that the test and its processes share: also a process that is to come finds its own.
"""

from __future__ import annotations

import os
import signal
import time

import msgspec

from faultinject.live.driver import PointedDriver
from ftruntime.driver.journal import Journal


class Trap(msgspec.Struct, frozen=True):
    """Who comes to ``point`` gets ``number``, before that has happened; a store: at ``moment`` of it."""

    point: str
    number: int = signal.SIGKILL
    moment: str = ""


def laid(file):
    """The trap in ``file``, or None."""
    return msgspec.json.decode(file.read_bytes(), type=Trap) if file.exists() else None


def spring(file, number):
    """Who lays traps sees that it has happened."""
    os.replace(file, file.with_suffix(".sprung"))
    os.kill(os.getpid(), number)


class Trapped(PointedDriver):
    """``folder``: where traps are laid."""

    def __init__(self, settings, trainee, folder):
        super().__init__(settings, trainee)
        self._trap = folder / "{}-{}.trap".format(*self.address)

    def reached(self, name):
        trap = laid(self._trap)
        if trap is not None and trap.point == name:
            self._note(trap)
            spring(self._trap, trap.number)

    def _note(self, trap):
        """The checker must know whose fault it is."""
        kind = "crash" if trap.number == signal.SIGKILL else "pause"
        journal = Journal(self.settings.journal.with_suffix(".fault.log"))
        journal(["fault", time.monotonic(), {"kind": kind, "rank": list(self.address)}])
        journal.close()

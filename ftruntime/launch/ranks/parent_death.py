"""Starts a process that Linux kills with SIGKILL when its parent ends, however the parent ends.

The setting survives ``exec``, so this file runs first and then executes the program. Setting it between fork
and exec is not safe in a process with threads.
"""

import ctypes
import os
import signal
import sys
from collections.abc import Sequence
from typing import Final

PR_SET_PDEATHSIG: Final = 1
# Schedulers send these to all processes of a job. Launchers and nodes pass them on as SIGTERM.
WARNINGS: Final = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
HANDLED: Final = "TORCHELASTIC_SIGNALS_TO_HANDLE"  # names those that are passed on as they are


def bound(command: Sequence[str]) -> list[str]:
    """Return ``command`` wrapped so that it ends with this process. Start it from the main thread, because
    Linux watches the thread that started it."""
    return [sys.executable, "-I", "-S", __file__, str(os.getpid()), *command]


def main(parent: str, *command: str) -> None:
    """Tie this process to ``parent``, set its signals, and replace it by ``command``."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    for number in WARNINGS:
        signal.signal(
            number, signal.SIG_DFL if number.name in os.environ.get(HANDLED, "") else signal.SIG_IGN
        )
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, which a shell script would inherit
    if os.getppid() == int(parent):  # otherwise the parent has died already
        os.execvp(command[0], command)


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Keeps a rank running while its launcher believes it dead, as on a host that has become unreachable.

The process that the launcher started forks the real rank, and becomes its *stand-in*: it forwards signals and
exits with the rank's status. Killing the stand-in kills the rank too, unless ``disown`` was called.
"""

from __future__ import annotations

import os
import resource
import signal
import threading
from pathlib import Path
from typing import Final, NoReturn

from .injector import Injector, Written

# By this limit the launcher finds what a life leaves (``ftruntime.launch.ranks.descendants``).
RLIMIT_LOCKS: Final = 10
PASSED_ON: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1)


def split(injector: Injector) -> None:
    """Fork into a stand-in, which the launcher watches, and the real rank, in which this call returns. Call
    it before the process has threads."""
    reading, writing = os.pipe()
    injector.stand_in = os.getpid()
    if rank := os.fork():
        _stand_in_for(rank)
    os.close(writing)
    os.setsid()
    resource.setrlimit(RLIMIT_LOCKS, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    threading.Thread(target=_follow, args=(injector, reading), name="stand-in", daemon=True).start()


def disown(injector: Injector, fault: Written) -> None:
    """Kill the stand-in process, so that the launcher believes the replica dead and restarts it. The old
    ranks freeze for the ``delay`` of ``fault``, if it has one, and then run on beside the new ones."""
    if os.getppid() == injector.stand_in:  # otherwise it has been disowned before
        _notice(injector).write_text(str(injector.index_of(fault)))
        os.kill(injector.stand_in, signal.SIGKILL)


def _notice(injector: Injector) -> Path:
    """Return the path of the marker file that tells this life's ranks to keep running, although the launcher
    believes them dead. The file's name includes MASTER_PORT, so that each launch has its own file."""
    life = "-".join(os.environ.get(name, "") for name in ("FTHSDP_REPLICA", "FTHSDP_LIFE", "MASTER_PORT"))
    return injector.folder / "lives" / f"disowned-{life}"


def _stand_in_for(rank: int) -> NoReturn:
    for number in PASSED_ON:
        signal.signal(number, lambda number, frame: os.kill(rank, number))
    status = os.waitstatus_to_exitcode(os.waitpid(rank, 0)[1])
    if status < 0:
        if -status in PASSED_ON:
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    os._exit(status)


def _follow(injector: Injector, pipe: int) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # one would end the freeze early
    os.read(pipe, 1)  # it returns when the stand-in is gone
    try:
        fault = injector.faults[int(_notice(injector).read_text())]
    except (FileNotFoundError, ValueError):
        injector.crash()
    else:
        if fault.delay:
            injector.freeze_as_zombie(fault)
        else:
            injector.acted(fault)

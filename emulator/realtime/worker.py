"""The entry point of a worker process in a real-time run."""

from __future__ import annotations

import os
import signal
import sys
import traceback
from pathlib import Path

from faultinject import Schedule
from ftruntime.log.eventlog import EventLog
from ftruntime.protocol.ids import Replica

from ..config.settings import RunSettings
from ..emulation import Emulation
from ..results.open_files import check_descriptors
from ..results.summary import peak_rss
from ..workers.crew import ERROR
from ..workers.errors import WorkersError
from .envelopes import Farewell
from .worker_side import WorkerSide

FAREWELL_S = 2.0  # timeout for sending the last message


def work(
    settings: RunSettings,
    number: int,
    replicas: tuple[Replica, ...],
    port: int,
    zero: float | None,
    path: Path,
) -> None:
    """Run ``replicas`` until the hub ends the run, or is gone. Never returns: gloo's threads do not
    end by themselves, and waiting for them has no bound."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # only the hub handles Ctrl-C
    sys.setswitchinterval(0.001)  # receiving threads need the GIL promptly
    status = 0
    try:
        _work(settings, number, port, zero, path)
    except WorkersError as error:
        path.with_suffix(ERROR).write_text(f"{error}\n")
        status = 1
    except BaseException:
        path.with_suffix(ERROR).write_text(traceback.format_exc())
        status = 1
    os._exit(status)


def _work(settings: RunSettings, number: int, port: int, zero: float | None, path: Path) -> None:
    if line := check_descriptors(settings, first=False):
        raise WorkersError(line)
    log = EventLog(path)
    side = WorkerSide(number, port, settings.speed, settings.ranks_per_replica, zero)
    job = Emulation(settings, Schedule(job=settings.shape()), log, crossing=side)
    try:
        job.run()
    finally:
        log.close()
    side.leave(Farewell(side.until, job.final_states(), job.messages, peak_rss()), FAREWELL_S)

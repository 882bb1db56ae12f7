"""The entry point of a worker process in a real-time run."""

from __future__ import annotations

import signal
import sys
import traceback
from pathlib import Path

from faultinject import Schedule
from ftruntime.log.eventlog import EventLog
from ftruntime.protocol.ledger import SampleRange

from ..config.settings import RunSettings
from ..emulation import Emulation
from ..results.open_files import check_descriptors
from ..results.summary import peak_rss
from ..workers.crew import ERROR
from ..workers.errors import WorkersError
from .envelopes import Farewell
from .worker_side import HubAddress, WorkerSide

FAREWELL_S = 2.0  # timeout for sending the last message
WARM_SAMPLES = 64  # enough to draw each language


def work(settings: RunSettings, number: int, hub: HubAddress, zero: float | None, path: Path) -> None:
    """Run a worker process, which hosts replicas until the coordinator at ``hub`` ends the run or dies."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # only the hub handles Ctrl-C
    try:
        _work(settings, number, hub, zero, path)
    except BaseException as error:
        said = f"{error}\n" if isinstance(error, WorkersError) else traceback.format_exc()
        path.with_suffix(ERROR).write_text(said)
        sys.exit(1)


def _work(settings: RunSettings, number: int, hub: HubAddress, zero: float | None, path: Path) -> None:
    if line := check_descriptors(settings, first=False):
        raise WorkersError(line)
    log = EventLog(path)
    side = WorkerSide(number, hub, settings.speed, settings.ranks_per_replica, zero)
    job = Emulation(settings, Schedule(job=settings.shape()), log, crossing=side)
    if not settings.corpus:
        # Load the corpus's languages before connecting: later, the silence would be taken for a partition.
        job.read((SampleRange(0, 0, WARM_SAMPLES),))
    try:
        job.run()
    finally:
        log.close()
    side.leave(Farewell(side.until, job.final_states(), job.messages, peak_rss()), FAREWELL_S)

"""Worker 0's management of the other workers: start, rendezvous and shutdown.

No process outlives a run. The other workers exit when they lose worker 0, and are killed if they do not.
"""

import hashlib
import multiprocessing
import os
import signal
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from faultinject import Schedule
from ftruntime.log.eventlog import EventLog, Sums, added, combine

from ..config.settings import Faults, RunSettings
from ..pool import end_with_parent
from ..results.open_files import check_descriptors
from ..results.summary import peak_rss, release
from .errors import WorkersError
from .split import split

if TYPE_CHECKING:
    from .windows import Windows
    from .wire import Meeting, Wire

LEAVES_S = 20.0  # for a worker to end by itself
ORPHANED_S = 5.0  # for a worker to detect the loss of worker 0 by itself, and close its log
QUIET = 3  # exit status of a worker that has lost another
ERROR = ".error"  # suffix of the file that has the traceback of a worker
OnArrival = Callable[[int, int], object]
PER_CORE = 8  # workers of one machine
PIECE = 4 << 20  # bytes of a log that are sent at a time


class WorkerResult(msgspec.Struct, array_like=True):
    """What one worker reports at the end of a run."""

    sums: Sums = {}
    entries: int = 0
    messages: int = 0
    peak_rss: int = 0
    log_bytes: int = 0  # of its log, which follows; 0: it lies beside worker 0's


class RunTotals(NamedTuple):
    """Totals over the logs of all workers, and the sum of their peak memory in bytes."""

    trace_hash: str
    sums: Sums
    entries: int
    peak_rss: int


@contextmanager
def gently(crossing: Windows | None) -> Iterator[None]:
    """Make the first Ctrl-C only set ``crossing.interrupted``, so that all workers stop together. A
    second one ends the run at once. Raises KeyboardInterrupt in either case."""
    if crossing is None or threading.current_thread() is not threading.main_thread():
        yield
        return

    def end(*_: object) -> None:
        crossing.interrupted = True
        signal.signal(signal.SIGINT, signal.default_int_handler)

    before = signal.signal(signal.SIGINT, end)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)
    if crossing.interrupted:
        raise KeyboardInterrupt


class Crew:
    """Worker 0's handle on all workers of a run. ``parts`` holds the others' results once they end.

    crossing: the link from worker 0's emulation to the other workers, or None if there are none
    """

    def __init__(
        self, crossing: Windows | None = None, wire: Wire | None = None, log: Path | None = None
    ) -> None:
        self.crossing, self._wire, self._log = crossing, wire, log
        self.parts: list[WorkerResult] = []

    def finish(self) -> None:
        """Collect the other workers' results. Raises WorkersError."""
        if self._wire is not None and self._log is not None:
            for rank in self._wire.others:
                part = msgspec.msgpack.decode(self._wire.hear(rank), type=WorkerResult)
                self.parts.append(part)
                if part.log_bytes:
                    with part_path(self._log, rank).open("wb") as file:
                        while file.tell() < part.log_bytes:
                            file.write(self._wire.hear(rank))

    @property
    def messages(self) -> int:
        """The number of messages that ranks of the other workers sent."""
        return sum(part.messages for part in self.parts)

    def total(self, log: EventLog) -> RunTotals:
        """Return the totals of all workers, given this one's ``log``."""
        every = [log.sums(), *(part.sums for part in self.parts)]
        entries = log.entries + sum(part.entries for part in self.parts)
        memory = peak_rss() + sum(part.peak_rss for part in self.parts)
        return RunTotals(combine(every), added(every), entries, memory)


@contextmanager
def crew(
    settings: RunSettings,
    faults: Faults,
    log: Path,
    meeting: Meeting | None = None,
    on_arrival: OnArrival = lambda here, workers: None,
) -> Iterator[Crew]:
    """Yield the connected workers of a run. They write their logs beside ``log``.

    meeting: the rendezvous of externally started workers; None: this one starts the others
    on_arrival: called with (arrived, total) while the workers connect
    Raises WorkersError when they do not meet.
    """
    if settings.workers == 1:
        yield Crew()
        return
    from .ports import free_port
    from .windows import Windows
    from .wire import LOOPBACK, Meeting, Wire

    if meeting is None:
        _check_cores(settings.workers)
    parted = split(settings.ranks_per_replica, settings.fan_out, settings.workers)
    others: list[Any] = []
    if meeting is None:
        port = settings.port or free_port()
        meeting = Meeting(LOOPBACK, port, 0, settings.workers, settings.worker_timeout, spawned=True)
        others = _others(settings, faults, meeting, log)
        # The workers share the cores. They must inherit this, since numpy starts its threads as it is loaded.
        os.environ["OMP_NUM_THREADS"] = "1"
    wire = None
    try:
        for process in others:
            process.start()
        wire = Wire(meeting, lambda met: _ended(others, log, met), on_arrival)
        agree(wire, settings)
        yield Crew(Windows(wire, parted), wire, log)
    finally:
        if wire is not None:
            wire.close()
        _see_off(others, 0.0 if wire is None else LEAVES_S)  # without a meeting they would wait for one


def _check_cores(workers: int) -> None:
    """Raise WorkersError for far more workers than cores: they would start slowly and give no speed-up."""
    cores = len(os.sched_getaffinity(0))
    if workers > PER_CORE * cores:
        raise WorkersError(
            f"workers is {workers}: this machine has {cores} cores, and runs {PER_CORE * cores} at most; "
            f"more than {cores} make nothing faster"
        )


def _others(settings: RunSettings, faults: Faults, meeting: Meeting, log: Path) -> list[Any]:
    """Return a process for each worker other than worker 0."""
    schedule = faults if isinstance(faults, Schedule) else None
    spawn = multiprocessing.get_context("spawn")
    return [
        spawn.Process(
            target=_spawned,
            args=(settings, schedule, meeting._replace(rank=rank), part_path(log, rank)),
            name=f"worker {rank}",
            daemon=True,
        )
        for rank in range(1, settings.workers)
    ]


def _ended(others: list[Any], log: Path, met: bool) -> str:
    """Describe the first of the workers ``others`` that has failed, or return "". ``met`` says whether all
    workers had connected."""
    for rank, process in enumerate(others, 1):
        if process.exitcode in (None, 0) or (met and process.exitcode == QUIET):
            continue
        error = part_path(log, rank).with_suffix(ERROR)
        last = error.read_text().strip().rpartition("\n")[2] if error.exists() else ""
        how = f"failed: {last}" if last else f"ended with status {process.exitcode}"
        if not met:
            return f"before all had met, worker {rank} {how}"
        return f"worker {rank} {how}" + (f" (traceback: {error})" if last else "")
    return ""


def _see_off(others: list[Any], grace_s: float) -> None:
    for process in others:
        if process.pid is not None:
            process.join(grace_s)
            if process.is_alive():
                process.kill()
                process.join()


def agree(wire: Wire, settings: RunSettings) -> None:
    """Raises WorkersError if the workers differ in version or settings."""
    wire.agree("version", release() or "?")
    encoded = msgspec.json.encode(msgspec.structs.replace(settings, port=0, corpus=()))
    wire.agree("settings", hashlib.blake2b(encoded, digest_size=8).hexdigest())


def part_path(log: Path, rank: int) -> Path:
    """Return the path of the log of worker ``rank``, given worker 0's ``log``."""
    return log.with_name(f"{log.stem}.{rank}{log.suffix}")


def _spawned(settings: RunSettings, schedule: Schedule | None, meeting: Meeting, log: Path) -> None:
    """The main function of a spawned worker. Errors go to a file, which worker 0 reports."""
    end_with_parent(QUIET, ORPHANED_S)
    try:
        work(settings, schedule, meeting, log)
    except WorkersError as error:
        log.with_suffix(ERROR).write_text(f"{error}\n")
        os._exit(QUIET)
    except BaseException:
        log.with_suffix(ERROR).write_text(traceback.format_exc())
        os._exit(1)


def work(
    settings: RunSettings, schedule: Schedule | None, meeting: Meeting, log: Path, elsewhere: bool = False
) -> None:
    """Run any worker other than worker 0.

    elsewhere: worker 0 cannot read the file ``log``, so it is sent over the network
    Raises WorkersError when the workers do not meet, do not match, or one is lost.
    """
    if line := check_descriptors(settings, first=False):
        raise WorkersError(line)
    from ..emulation import Emulation
    from .windows import Windows
    from .wire import Wire

    signal.signal(signal.SIGINT, signal.SIG_IGN)  # only worker 0 handles Ctrl-C
    parted = split(settings.ranks_per_replica, settings.fan_out, settings.workers)
    with closing(Wire(meeting)) as wire:
        agree(wire, settings)
        with closing(EventLog(log)) as events:
            faults = settings.load_faults() if schedule is None else schedule
            job = Emulation(settings, faults, events, crossing=Windows(wire, parted))
            job.run()
        size = log.stat().st_size if elsewhere else 0
        part = WorkerResult(events.sums(), events.entries, job.messages, peak_rss(), size)
        wire.tell(0, msgspec.msgpack.encode(part))
        with log.open("rb") as file:
            while file.tell() < size:
                wire.tell(0, file.read(PIECE))

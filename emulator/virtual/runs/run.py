"""One emulation from settings to summary: runs it, checks its log, and writes the results to a folder.

Partial results are written if Ctrl-C or a failure of the emulator ends the run early.
"""

import time
import traceback
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from faultinject import ScheduleError
from faultinject.checker import Checker, InvariantResult, LogReader, Result
from ftruntime.log.eventlog import EventLog, LogError
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.files import write_atomic

from ..config.settings import Faults, RunSettings
from ..devices.memory import OutOfMemory
from ..job.spans import OnSpan
from ..results.lost_time import Stalls, Timeline
from ..results.perfetto import TraceWriter
from ..results.run_folder import ERROR, EVENTS, TRACE, RunDir
from ..results.summary import Measured, summary
from ..shortcuts.folding import Widen
from ..workers.crew import crew, gently
from ..workers.errors import WorkersError
from .progress import Progress

if TYPE_CHECKING:
    from ..workers.wire import Meeting

CHECK_EVERY = 1 << 15  # entries between progress updates of the check


class RunOutcome(NamedTuple):
    """The result of a run. ``offending``: the first events of each violated invariant."""

    summary: dict[str, Any]
    expected: frozenset[str]
    failures: list[str]
    offending: dict[str, list[str]]
    interrupted: bool
    error: str


@dataclass
class Ending:
    """Notes what has cut a part of a run short. ``error`` is the traceback of a failure of the emulator."""

    interrupted: bool = False
    error: str = ""

    @contextmanager
    def noted(self) -> Iterator[None]:
        try:
            yield
        except KeyboardInterrupt:
            self.interrupted = True
        except LogError, Widen, WorkersError:
            raise
        except Exception:
            self.error = traceback.format_exc()


def make_emulation(
    settings: RunSettings, faults: Faults, log: EventLog, on_span: OnSpan | None, crossing: Any = None
) -> Any:
    """Create the ``Emulation``. Tests replace this function.

    crossing: the link to other workers that run a part of the job
    """
    from ..emulation import Emulation

    return Emulation(settings, faults, log, on_span=on_span, crossing=crossing)


def run(
    settings: RunSettings,
    faults: Faults,
    folder: RunDir,
    progress: Progress,
    meeting: Meeting | None = None,
) -> RunOutcome:
    """Run an emulation, check its log, and write the results into ``folder``.

    meeting: the rendezvous of externally started workers
    If a fault hits a rank that ``--fold`` merged with others, the run restarts with fewer ranks merged.
    Raises ConfigError for what the user can fix, OSError of the disk.
    """
    began, window = time.perf_counter(), 0
    while True:
        try:
            return _run(settings, faults, folder, progress, window, began, meeting)
        except Widen as wider:
            faults, window = wider.faults, wider.window


def _run(
    settings: RunSettings,
    faults: Faults,
    folder: RunDir,
    progress: Progress,
    window: int,
    began: float,
    meeting: Meeting | None,
) -> RunOutcome:
    emulation = None
    try:
        path = folder.path / EVENTS
        with (
            TraceWriter(folder.path / TRACE, settings.replicas) as trace,
            crew(settings, faults, path, meeting, progress.meeting) as team,
        ):
            log = EventLog(path)
            emulation = build(settings, faults, log, trace.span, progress, team.crossing)
            if window:
                emulation.folds.window = window
            ran = drive(emulation, log, progress, team.crossing)
            if not ran.error:
                team.finish()
            if team.messages:
                emulation.messages_of_the_dead += team.messages
            total = team.total(log)
            wall = time.perf_counter() - began
            try:  # before the other results, because the faults make the run repeatable
                folder.write_schedule(settings.shape(), emulation.faults_injected)
            except ScheduleError:
                ran.error = ran.error or traceback.format_exc()
            began = time.perf_counter()
            result, stalls, checked = check(path, total.entries, settings.steps, trace, progress)
            spent = time.perf_counter() - began
    except BaseException:
        if emulation is None:
            folder.discard()
        raise
    interrupted, error = ran.interrupted or checked.interrupted, ran.error or checked.error
    if error:
        write_atomic(folder.path / ERROR, error.encode())
        error = error.strip().splitlines()[-1]
    measured = Measured(wall, spent, total.peak_rss, total.trace_hash, total.sums, interrupted, error)
    found = summary(settings, emulation, stalls, result.as_json(), measured)
    found |= {"corruptions_seen": result.corruptions_seen, "guarantees": result.guarantees()}
    folder.write_summary(found)
    offending = {name: each.first for name, each in result.invariants.items() if each.violated}
    failures = result.failures
    if interrupted or error:  # unchecked invariants are no failure of a partial run
        failures = [line for line in failures if line.split(":")[0] in offending]
    return RunOutcome(found, result.expected, failures, offending, interrupted, error)


def build(
    settings: RunSettings,
    faults: Faults,
    log: EventLog,
    on_span: OnSpan | None,
    progress: Progress,
    crossing: Any = None,
) -> Any:
    """Return the emulation, ready to run, or close ``log`` and raise ConfigError."""
    progress.building(settings.ranks)
    try:
        return make_emulation(settings, faults, log, on_span, crossing)
    except BaseException as error:
        log.close()
        if isinstance(error, OutOfMemory | LogError):
            raise ConfigError(str(error)) from None
        raise


def drive(emulation: Any, log: EventLog, progress: Progress, crossing: Any = None) -> Ending:
    """Run the emulation to its end and close ``log``. Raises ConfigError when the log cannot be written, and
    Widen when it must restart because a fault hit a rank that was merged with others."""
    ending = Ending()
    try:
        with closing(log), ending.noted(), gently(crossing):
            emulation.run(progress.update)
    except LogError as failure:
        raise ConfigError(str(failure)) from None
    return ending


def check(
    path: Path, entries: int, steps: int, trace: TraceWriter, progress: Progress
) -> tuple[Result, Stalls, Ending]:
    """Read the log once to check the invariants, attribute lost time, and mark faults in ``trace``.

    The pass ends early at Ctrl-C or at an unreadable part of the log. The results so far are kept.
    """
    reader, timeline, ending = LogReader(path), Timeline(steps), Ending()
    checker: Checker | None = None
    with ending.noted():
        for number, entry in enumerate(reader):
            if checker is None:
                checker = Checker(entry)
            else:
                checker.observe(entry)
            timeline.observe(entry)
            trace.entry(entry)
            if not number % CHECK_EVERY:
                progress.checking(number, entries)
    if checker is None:
        result = Result({}, failures=["the event log is empty: nothing was checked"])
    elif ending.error:  # The checker's state may be inconsistent, so use only its counts.
        found = {v.name: InvariantResult(v.checked, v.violated, v.violations) for v in checker.invariants}
        lines = [f"{name}: violated {each.violated} times" for name, each in found.items() if each.violated]
        result = Result(found, failures=lines)
    else:
        result = checker.finish(reader.truncated)
    return result, timeline.finish(), ending

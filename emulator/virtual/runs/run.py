"""One emulation from settings to summary: runs it, checks its log, and writes the results to a folder.

Partial results are written if Ctrl-C or a failure of the emulator ends the run early.
"""

import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from faultinject import ScheduleError
from faultinject.checker import Checker, InvariantResult, LogReader, Result
from ftruntime.log.eventlog import EventLog, LogError

from ..config.settings import Faults, RunSettings
from ..devices.memory import OutOfMemory
from ..results.lost_time import Stalls, Timeline
from ..results.perfetto import TraceWriter
from ..results.run_folder import EVENTS, TRACE, RunDir
from ..results.summary import Measured, summary
from ..shortcuts.folding import Widen
from ..workers.crew import Crew, RunTotals, crew
from ..workers.errors import WorkersError
from .progress import Progress

if TYPE_CHECKING:
    from ..workers.wire import Meeting

CHECK_EVERY = 1 << 15  # entries between progress updates of the check
OnSpan = Callable[[int, str, float, float, dict[str, Any]], None]


class RunError(Exception):
    """Raised if the run cannot be carried out, for example because the disk is full or the mock GPU is too
    small. The message is one line for the user."""


@dataclass
class RunOutcome:
    """The result of a run. ``offending``: the first events of each violated invariant."""

    summary: dict[str, Any]
    expected: frozenset[str] = frozenset()
    failures: list[str] = field(default_factory=list)
    offending: dict[str, list[str]] = field(default_factory=dict)
    interrupted: bool = False
    error: str = ""


@dataclass
class Checked:
    """Holds the verdicts and lost time found in the log. ``error`` is the traceback if checking failed."""

    result: Result
    stalls: Stalls
    interrupted: bool = False
    error: str = ""


class Ended(NamedTuple):
    """Holds how an emulation ended, and how long it took in real time. ``error`` is a traceback, or ""."""

    interrupted: bool
    error: str
    wall_seconds: float
    check_seconds: float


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
    Raises RunError or ConfigError for what the user can fix, OSError of the disk.
    """
    began, window = time.perf_counter(), 0
    while True:
        try:
            return _run(settings, faults, folder, progress, window, began, meeting)
        except Widen as wider:
            progress.widening(wider.window)
            faults, window = wider.faults, wider.window
        except WorkersError as error:
            raise RunError(str(error)) from None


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
            interrupted, error = drive(emulation, log, progress, team)
            if not error:
                team.finish()
            if team.messages:
                emulation.messages_of_the_dead += team.messages
            total = team.total(log)
            wall = time.perf_counter() - began
            not_kept = _keep_faults(settings, folder, emulation)
            began = time.perf_counter()
            checked = check(path, total.entries, settings.steps, trace, progress)
            spent = time.perf_counter() - began
    except BaseException:
        if emulation is None:
            folder.discard()
        raise
    return _write(
        settings, folder, emulation, total, checked, Ended(interrupted, error or not_kept, wall, spent)
    )


def _keep_faults(settings: RunSettings, folder: RunDir, emulation: Any) -> str:
    """Save the injected faults as a schedule. Return "", or a traceback if the schedule is invalid.

    The faults are saved before the other results, because they make the run repeatable.
    """
    try:
        folder.write_schedule(settings.shape(), emulation.faults_injected)
    except ScheduleError:
        return traceback.format_exc()
    return ""


def build(
    settings: RunSettings,
    faults: Faults,
    log: EventLog,
    on_span: OnSpan | None,
    progress: Progress,
    crossing: Any = None,
) -> Any:
    """Return the emulation, ready to run, or close ``log`` and raise RunError or ConfigError."""
    progress.building(settings.ranks)
    try:
        return make_emulation(settings, faults, log, on_span, crossing)
    except BaseException as error:
        log.close()
        if isinstance(error, OutOfMemory | LogError):
            raise RunError(str(error)) from None
        raise


def drive(emulation: Any, log: EventLog, progress: Progress, team: Crew | None = None) -> tuple[bool, str]:
    """Run the emulation to its end and close ``log``. Raises RunError when the log cannot be written, and
    Widen when it must restart because a fault hit a rank that was merged with others.

    Returns (interrupted, traceback of a failure of the emulation itself or "").
    """
    interrupted, error = False, ""
    try:
        try:
            with (team or Crew()).gently():
                emulation.run(progress.update)
        except KeyboardInterrupt:
            interrupted = True
        except LogError, Widen, WorkersError:
            raise
        except Exception:
            error = traceback.format_exc()
        finally:
            log.close()
    except LogError as failure:
        raise RunError(str(failure)) from None
    return interrupted, error


def check(path: Path, entries: int, steps: int, trace: TraceWriter, progress: Progress) -> Checked:
    """Read the log once to check the invariants, attribute lost time, and mark faults in ``trace``.

    The pass ends early at Ctrl-C or at an unreadable part of the log. The results so far are kept.
    """
    reader, timeline = LogReader(path), Timeline(steps)
    checker: Checker | None = None
    interrupted, error = False, ""
    try:
        for number, entry in enumerate(reader):
            if checker is None:
                checker = Checker(entry)
            else:
                checker.observe(entry)
            timeline.observe(entry)
            trace.entry(entry)
            if not number % CHECK_EVERY:
                progress.checking(number, entries)
    except KeyboardInterrupt:
        interrupted = True
    except Exception:
        error = traceback.format_exc()
    result = _result(checker, reader, bool(error))
    return Checked(result, timeline.finish(), interrupted, error)


def _result(checker: Checker | None, reader: LogReader, failed: bool) -> Result:
    if checker is None:
        return Result({}, failures=["the event log is empty: nothing was checked"])
    if not failed:
        return checker.finish(reader.truncated)
    # The checker's state may be inconsistent, so use only its counts.
    found = {v.name: InvariantResult(v.checked, v.violated, v.violations) for v in checker.invariants}
    lines = [f"{name}: violated {each.violated} times" for name, each in found.items() if each.violated]
    return Result(found, failures=lines, entries=checker.entries)


def _write(
    settings: RunSettings, folder: RunDir, emulation: Any, total: RunTotals, checked: Checked, ended: Ended
) -> RunOutcome:
    failed = ended.error or checked.error
    if failed:
        folder.write_error(failed)
    last = failed.strip().splitlines()[-1] if failed else ""
    interrupted = ended.interrupted or checked.interrupted
    times = (ended.wall_seconds, ended.check_seconds)
    measured = Measured(*times, total.peak_rss, total.trace_hash, total.sums, interrupted, last)
    result = checked.result
    found = summary(settings, emulation, checked.stalls, result.as_json(), measured)
    found["corruptions_seen"] = result.corruptions_seen
    found["guarantees"] = result.guarantees()
    folder.write_summary(found)
    return _outcome(found, result, interrupted, last)


def _outcome(found: dict[str, Any], result: Result, interrupted: bool, error: str) -> RunOutcome:
    offending = {name: each.first for name, each in result.invariants.items() if each.violated}
    failures = result.failures
    if interrupted or error:  # unchecked invariants are no failure of a partial run
        failures = [line for line in failures if line.split(":")[0] in offending]
    return RunOutcome(found, result.expected, failures, offending, interrupted, error)

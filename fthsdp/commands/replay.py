"""``fthsdp replay``: runs an emulation again and compares the traces."""

import json
import shlex
import tempfile
from collections.abc import Iterator
from itertools import zip_longest
from pathlib import Path

import click
import msgspec

from emulator.virtual.results.run_folder import EVENTS, SCHEDULE, SETTINGS, RunDir
from emulator.virtual.results.summary import release, track
from emulator.virtual.runs.progress import Progress
from emulator.virtual.runs.run import build, drive
from faultinject import ScheduleError
from faultinject.checker import CorruptLog, LogReader
from faultinject.checker.readable import describe
from ftruntime.log.eventlog import EventLog
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.command_line import INTERRUPTED, OK, WRONG, as_user_errors, one_line

Sums = dict[str, tuple[int, str]]  # replica or "job" -> entries, and the sum of their hashes in hex


class Folded(msgspec.Struct):
    """Records how the emulator grouped identical ranks, to run each group only once. ``seats`` lists each
    regrouping as (round, the rank positions that were chosen to run individually)."""

    seats: list[tuple[int, list[int]]]


class Recorded(msgspec.Struct):
    """Holds the fields of an emulated run's summary file that are needed to replay the run."""

    trace_hash: str
    trace_sums: Sums
    interrupted: bool = False
    error: str = ""
    version: str = ""
    folded: Folded | None = None


class Compared(msgspec.Struct):
    """Holds how a replay compares with its run. ``difference`` explains in lines how the traces differ."""

    same: bool
    recorded: str
    replayed: str
    differing: list[str] = []
    difference: list[str] = []


@click.command()
@click.argument("run_dir", type=click.Path(path_type=Path))
@click.option("--json", "as_json", is_flag=True, help="One JSON object on standard output, and nothing else.")
@click.option("-q", "--quiet", is_flag=True, help="No progress.")
def replay(run_dir: Path, as_json: bool, quiet: bool) -> int:
    """Run the emulation of RUN_DIR again, with its settings and the faults that happened in it, and compare.

    Only the release that made a run replays it.

    RUN_DIR itself is not changed. Exit status: 0 the trace is the same; 1 it differs (the first replica whose
    chain of events differs is named, and the first event); 2 bad input; 130 interrupted.

    \b
    Examples:
      fthsdp replay runs/20260101-120000-seed0
      fthsdp replay --json runs/mine
    """
    with as_user_errors(ConfigError, ScheduleError):
        found = _again(RunDir.open(run_dir), quiet)
    if found is None:
        click.echo("interrupted: nothing was compared", err=True)
        return INTERRUPTED
    if as_json:
        click.echo(json.dumps(msgspec.to_builtins(found)))
    elif found.same:
        click.echo(f"same trace: {found.replayed}")
    else:
        click.echo(f"DIFFERENT trace: recorded {found.recorded}, replayed {found.replayed}")
        for line in found.difference:
            click.echo(f"  {line}")
    return OK if found.same else WRONG


def _again(folder: RunDir, quiet: bool) -> Compared | None:
    """Replay the run in ``folder`` and compare the two traces. Returns None if it is interrupted."""
    settings = folder.settings()
    recorded = _recorded(folder)
    faults = folder.schedule(settings.shape())
    with tempfile.TemporaryDirectory(prefix="fthsdp-replay-") as scratch:
        path = Path(scratch) / EVENTS
        log = EventLog(path)
        with Progress(settings.steps, quiet) as display:
            emulation = build(settings, faults, log, None, display)
            if recorded.folded is not None and settings.fold:
                emulation.folds.repeat(recorded.folded.seats)
            ending = drive(emulation, log, display)
        if ending.interrupted:
            return None
        sums = {track(r): (n, f"{total:016x}") for r, (n, total) in log.sums().items()}
        found = Compared(log.trace_hash == recorded.trace_hash, recorded.trace_hash, log.trace_hash)
        if error := ending.error:
            found.difference.append(f"the replay failed: {one_line(error.strip().splitlines()[-1])}")
        if not found.same:
            # The name "job" comes last, and stands for the entries of the job as a whole.
            names = sorted({*recorded.trace_sums, *sums}, key=lambda n: (n == "job", len(n), n))
            found.differing = [name for name in names if recorded.trace_sums.get(name) != sums.get(name)]
            found.difference += _chains(found.differing, recorded.trace_sums, sums)
            found.difference += _first_event(folder.path / EVENTS, path)
        return found


def _recorded(folder: RunDir) -> Recorded:
    try:
        recorded = msgspec.convert(folder.summary(), Recorded)
    except msgspec.ValidationError as error:
        raise ConfigError(f"{folder.path}: the summary is not a run's: {error}; run it again") from None
    if recorded.version != release():
        raise ConfigError(
            f"{folder.path} was made by fthsdp {recorded.version or '?'}, and this is {release() or '?'}: "
            "replay it with the release that made it"
        )
    if recorded.interrupted:
        raise ConfigError(
            f"{folder.path} was interrupted, so there is no whole trace to compare with; "
            f"run it again with: fthsdp emulate --config {shlex.quote(str(folder.path / SETTINGS))} "
            f"--faults {shlex.quote(str(folder.path / SCHEDULE))}"
        )
    return recorded


def _chains(differing: list[str], recorded: Sums, replayed: Sums) -> Iterator[str]:
    for first in differing[:1]:
        counts = [str(side[first][0]) if first in side else "no" for side in (recorded, replayed)]
        what = "the job's own chain" if first == "job" else f"the chain of replica {first}"
        yield f"{what} differs first: {counts[0]} entries recorded, {counts[1]} replayed"
    if len(differing) > 1:
        yield f"others that differ: {', '.join(differing[1:])}"


def _first_event(old: Path, new: Path) -> Iterator[str]:
    """Yield lines that show the first entry in which two logs differ, or why they cannot be compared."""
    try:
        for number, (before, after) in enumerate(zip_longest(LogReader(old), LogReader(new)), 1):
            if before != after:
                yield f"entry {number} recorded: {describe(before) if before else 'none'}"
                yield f"entry {number} replayed: {describe(after) if after else 'none'}"
                return
    except (OSError, CorruptLog) as error:
        yield f"the recorded log cannot be compared: {one_line(str(error))}"

"""Shows how far a job on mock GPUs is, and finds out when it has stalled.

Leaders leave small files in the job's folder, so this works across hosts, and while the store is away.
"""

import contextlib
import math
import shutil
import sys
import time
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from faultinject import kind_of
from faultinject.run_faults import FETCH_POINTS, RESTORE_POINTS, START_POINTS
from ftruntime.health.limits import hang_seconds
from ftruntime.log.noted_config import CONFIG, noted_config
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.head import Commit

from ._fault_words import in_words
from ._start_phase import FILES, slowest_phase
from ._story import EVENTS, Event, Injected, timed
from .faults import struck_file
from .report import append_line
from .settings import DryRunSettings

PROGRESS: Final = "lives/progress"
COMMITS: Final = "lives/commits"
STALL: Final = "lives/stall"
OUTPUT: Final = "output.log"  # of the launcher, the nodes and the ranks
LINE_S: Final = 15.0  # between lines of progress, where there is no terminal for a bar
BAR_COLUMNS: Final = 10
PLACING_S: Final = 60.0
OUTSIDE_STEPS: Final = (*START_POINTS, *FETCH_POINTS, *RESTORE_POINTS)


class Progress(NamedTuple):
    """Says that ``step`` of ``until`` steps are committed, and which ``replicas`` train the next one.
    Each is given with its incarnation."""

    step: int
    until: int
    replicas: dict[int, int]
    round: int = 0


def write_progress(folder: Path, progress: Progress) -> None:
    (folder / PROGRESS).write_bytes(msgspec.json.encode(progress))


def write_commit(folder: Path, commit: Commit) -> None:
    append_line(folder / COMMITS, commit)


def busy_file(folder: Path, replica: int) -> Path:
    """Return the file that exists while the leader of ``replica`` runs the script's own code."""
    return folder / "lives" / f"busy-{replica}"


def patience_s(dry_run: DryRunSettings, config: JobConfig, start_s: float) -> float:
    """Return how long a sound job may stand still under its faults, if a start takes ``start_s``."""
    seconds = config.timeouts.round + 2 * config.timeouts.chunk + 3 * start_s
    for fault in dry_run.faults:
        seconds += sum(getattr(fault, name, 0.0) for name in ("duration", "delay", "seconds"))
        if kind_of(fault) in ("hang", "hang_at_start"):
            seconds += 2 * hang_seconds() + config.timeouts.close
    return seconds


class ProgressWatch:
    """Follows the job of ``dry_run`` from the process that has started it. With ``has_hosts``, the
    job need not wait for a scheduler before it starts. ``is_alone`` says that nothing else prints."""

    def __init__(self, dry_run: DryRunSettings, has_hosts: bool, is_alone: bool = False) -> None:
        self._has_bar = is_alone and sys.stderr.isatty()
        self._bar = ""
        self._injected: set[int] = set()
        self._has_trained: set[int] = set()
        self._commit: Commit | None = None  # the newest that was read
        self._read_bytes = 0  # of ``COMMITS``
        self._placing_s = PLACING_S * dry_run.timeout_factor if has_hosts else math.inf
        self._dry_run = dry_run
        self.restart_clock()
        self._progress: Progress | None = None
        self._patience_s = 0.0  # unknown until a rank has made its Trainer
        self._earlier_config = self._config_version()  # of an earlier launch in this folder
        for name in (PROGRESS, COMMITS, STALL, EVENTS):
            (dry_run.folder / name).unlink(missing_ok=True)
        for file in dry_run.folder.glob(f"{FILES}*"):
            file.unlink()

    def restart_clock(self) -> None:
        """Count the job's time, and its time limits, from now on."""
        self._began = self._moved = self._shown = time.monotonic()

    def look(self) -> str:
        """Show new faults, recoveries and the progress. Return why the job counts as stalled, or ""."""
        now = time.monotonic()
        folder = self._dry_run.folder
        self.show_events()
        with contextlib.suppress(OSError, msgspec.MsgspecError):  # it is being written
            progress = msgspec.json.decode((folder / PROGRESS).read_bytes(), type=Progress)
            before = self._progress or Progress(0, 0, {})
            # A slow leader may write late, and a new round for the same step is no progress.
            if progress.round >= before.round and progress._replace(round=before.round) != before:
                self._progress, self._moved = progress, now
        self._show_progress(now)
        if now - self._began > self._placing_s and not any(folder.glob("lives/*.lives")):
            return f"the launcher has started no replica in {now - self._began:.0f} s"
        is_new = not self._patience_s and self._config_version() != self._earlier_config
        if is_new and (config := noted_config(folder / "journals")):
            self._patience_s = patience_s(self._dry_run, config, now - self._began)
        if not self._patience_s or any(map(self._is_busy, range(self._dry_run.replicas))):
            self._moved = now
        if now - self._moved > self._patience_s:
            return f"no step for {now - self._moved:.0f} s: {self._state()}"
        return (folder / STALL).read_text() if (folder / STALL).exists() else ""

    def show_events(self) -> None:
        """Show the new recoveries and faults."""
        with contextlib.suppress(OSError), (self._dry_run.folder / COMMITS).open("rb") as file:
            file.seek(self._read_bytes)
            for line in file.read().split(b"\n")[:-1]:
                self._read_bytes += len(line) + 1
                with contextlib.suppress(msgspec.MsgspecError):  # two hosts may append at one place
                    self._show_recoveries(msgspec.json.decode(line, type=Commit))
        self._show_faults()

    def say(self, event: str) -> None:
        self.clear()
        self._shown = time.monotonic()
        _write(timed(self._shown - self._began, f"{event}\n"))

    def _tell(self, event: Event) -> None:
        """Show ``event``, and keep it for the report."""
        self.say(event.words)
        with contextlib.suppress(OSError):
            append_line(self._dry_run.folder / EVENTS, event)

    def clear(self) -> None:
        """Take the progress bar off the terminal."""
        self._draw("")

    def _draw(self, bar: str) -> None:
        if bar != self._bar:
            self._bar = bar
            _write(f"\r\x1b[K{bar[: shutil.get_terminal_size().columns - 1]}")

    def _show_progress(self, now: float) -> None:
        if self._has_bar:
            step, until, *_ = self._progress or Progress(0, 0, {})
            done = "#" * (BAR_COLUMNS * step // until if until else 0)
            self._draw(timed(now - self._began, f"[{done:-<{BAR_COLUMNS}}] {self._state()}"))
        elif now >= self._shown + LINE_S:
            self.say(f"progress: {self._state()}")

    def _show_faults(self) -> None:
        shape = self._dry_run.shape
        for index, fault in enumerate(self._dry_run.faults):
            file = struck_file(self._dry_run.folder, index, "anywhere")
            if index in self._injected or not file.exists():
                continue
            self._injected.add(index)
            try:
                injected = msgspec.json.decode(file.read_bytes(), type=Injected)
            except msgspec.MsgspecError:  # an earlier launch, of an earlier release, has left it
                continue
            rank, point, step = msgspec.structs.astuple(injected)
            if point in OUTSIDE_STEPS:  # a process without a state does not know the job's step
                step = self._commit.step if self._commit else 0
            replicas = sorted(fault.target().replicas(shape))
            words, name = in_words(fault, shape, rank, point), f"{kind_of(fault)} at {point}"
            self._tell(Event(time.monotonic() - self._began, step, "fault", words, replicas, name))

    def _show_recoveries(self, commit: Commit) -> None:
        """Count as the checker does: a replica that fails again before its first commit has not recovered."""
        before = self._commit
        if not commit.contributors or (before is not None and commit.round <= before.round):
            return
        self._commit = commit
        has_survivors = before is not None and not set(before.contributors).isdisjoint(commit.contributors)
        for member in commit.contributors:
            was_out = member.replica in self._has_trained or (member.incarnation > 1 and self._injected)
            if was_out and (before is None or member not in before.contributors):
                how = "has caught up" if has_survivors else "has restarted"
                words = f"replica {member.replica} {how} and trains again"
                seconds = time.monotonic() - self._began
                self._tell(Event(seconds, commit.step - 1, "recovery", words, [member.replica]))
            self._has_trained.add(member.replica)

    def _config_version(self) -> int:
        file = self._dry_run.folder / "journals" / CONFIG
        return file.stat().st_mtime_ns if file.exists() else 0

    def _is_busy(self, replica: int) -> bool:
        try:
            return time.time() - busy_file(self._dry_run.folder, replica).stat().st_mtime < hang_seconds()
        except FileNotFoundError:
            return False

    def _state(self) -> str:
        dry_run = self._dry_run
        if self._progress is None:
            # Under ``fthsdp launch``, a missing rank may also be waiting for its node.
            processes = dry_run.processes if dry_run.command else 0
            phase = slowest_phase(dry_run.folder, range(dry_run.replicas), processes)
            return f"{dry_run.shape.ranks:,} ranks are starting{phase and f': {phase}'}"
        step, until, replicas, _ = self._progress
        faults = f", {len(self._injected)}/{len(dry_run.faults)} faults injected"
        end = f"/{until}" if until else ""
        up = f"{len(replicas)}/{dry_run.replicas} replicas up"
        down = set(range(dry_run.replicas)) - set(replicas)
        if down and (phase := slowest_phase(dry_run.folder, down)):
            up += f" (starting: {phase})"
        return f"{step}{end} steps done, {up}{faults if dry_run.faults else ''}"


def _write(text: str) -> None:
    with contextlib.suppress(OSError):  # a closed terminal must not end the job
        print(text, end="", file=sys.stderr, flush=True)

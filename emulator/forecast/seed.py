"""Emulates and checks one seed of a job, and returns a small serialisable result."""

import dataclasses
import tempfile
from collections.abc import Iterator, Mapping
from functools import lru_cache
from pathlib import Path

import msgspec
from msgspec.structs import replace

from emulator.virtual.config.settings import RunSettings
from emulator.virtual.emulation import Emulation
from emulator.virtual.results.lost_time import Stalls, Timeline
from emulator.virtual.results.run_folder import EVENTS, RunDir
from emulator.virtual.runs.progress import Progress
from emulator.virtual.runs.run import run
from faultinject.checker import LogReader
from faultinject.spares import Interruption
from ftruntime.observe.stalls import PHASES

from ._failure_kinds import CALM_STEPS, LATE, StruckJob, kinds_drawn
from ._skips import Skips, recovery_seconds
from .emulated import as_emulated, early_seconds, settings_of, steps_of
from .history import TRAINING, History, Watcher
from .job import PlannedJob

GO_ON = "go-on"
START_STEPS = 3  # the longest start without a failure
AWAY = "replicas away"  # loss from steps that fewer than all replicas trained
SHRUNK = "replicas shrunk"  # loss from replicas that lacked GPUs


def stalled_share(lost: Mapping[str, float]) -> float:
    """Return the share of time in which all replicas waited, given the share ``lost`` to each cause."""
    return sum(lost.get(phase, 0.0) for phase in PHASES)


class SeedResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one seed. ``effective`` and ``lost`` are shares of its virtual time, and add up to 1.
    ``effective`` counts whole steps, with their commits.

    lost:       the share lost to each phase of a stall (emulator/virtual/README.md), and to absent replicas
    checked:    invariant -> [times checked, times violated]
    failures:   one line for each problem found in the run; empty if there is none
    trace_hash: a hash of the run's log. Equal settings and faults give the same hash on every machine
    skipped_seconds:  the part of ``seconds`` that was not emulated (``_skips.py``)
    kinds:            the kinds of failure that the seed drew (``_failure_kinds.py``)
    pending_seconds:  the most that the failure of a ``StruckJob`` would still cost after the run's end
    is_early:         whether its failures were brought forward, so that they need not be likely
    """

    seed: int
    effective: float
    lost: dict[str, float]
    seconds: float
    steps: int
    step_seconds: float
    rolled_back: int
    faults: int
    history: History
    checked: dict[str, tuple[int, int]]
    failures: list[str]
    trace_hash: str
    skipped_seconds: float = 0.0
    kinds: list[str] = []
    pending_seconds: float = 0.0
    is_early: bool = False

    @property
    def longest_stall_seconds(self) -> float:
        return max((stall.seconds for stall in self.history.stalls), default=0.0)


class ProgressFile(Progress):
    """Writes the number of committed steps to a file, for the parent process.

    Deleting the file ``GO_ON`` beside it cancels the run.
    """

    def __init__(self, path: Path | None) -> None:
        super().__init__(0, quiet=True)
        self._path = path

    def update(self, run: Emulation) -> None:
        if self._path is not None:
            if not self._path.with_name(GO_ON).exists():
                raise KeyboardInterrupt
            self._path.write_text(str(run.step_reached))


def run_seed(job: PlannedJob, seed: int, keep: Path | None = None, noted: Path | None = None) -> SeedResult:
    """Emulate ``seed`` of ``job`` and check its log.

    keep:   the folder for the run's output files (emulator/virtual/README.md), or None to discard them
    noted:  a progress file, to which the run writes the number of steps committed so far
    Raises ConfigError.
    """
    with tempfile.TemporaryDirectory(prefix="fthsdp-") as scratch:
        path, progress = keep or Path(scratch) / "run", ProgressFile(noted)
        if isinstance(job, StruckJob):
            return _run_struck(job, seed, path, progress)
        return _run_skipping(job, seed, path, progress)


def emulated_steps(job: PlannedJob, seed: int) -> int:
    """Return about how many steps ``run_seed`` emulates."""
    skipped = 0 if isinstance(job, StruckJob) else Skips(job, seed, job.model.step_seconds).steps
    return steps_of(job) - skipped


def _run_skipping(job: PlannedJob, seed: int, path: Path, progress: Progress) -> SeedResult:
    """Emulate a seed without its steady periods. If that has cut into a recovery, or has moved a checkpoint
    that a rollback needed, then try again with fewer skips."""
    _, step_s = _calm_step(job)
    patience, rolls_back = 1, False
    while True:
        skips = Skips(job, seed, step_s, patience, rolls_back)
        ran = _Run(job, seed, steps_of(job) - skips.steps, skips.faults(), path, progress)
        if ran.failures or not skips.steps:
            break
        if ran.has_rolled_back and not skips.rolls_back:
            rolls_back = True
        elif skips.were_steady(ran.history, ran.gaps):
            break
        else:
            patience *= 2
    found = ran.result(*skips.restored(ran.history, ran.stalls, ran.gaps))
    return replace(
        found,
        steps=found.steps + skips.steps,
        skipped_seconds=found.history.seconds - ran.history.seconds,
        kinds=kinds_drawn(job, seed),
        is_early=early_seconds(job, seed) > 0,
    )


def _run_struck(job: StruckJob, seed: int, path: Path, progress: Progress) -> SeedResult:
    begin_s, step_s = _calm_step(job)
    at = begin_s + LATE * step_s
    faults = (tuple(replace(f, at=round(at + (f.at or 0.0), 3)) for f in each) for each in job.struck_by)
    ran = _Run(job, seed, steps_of(job), as_emulated(job, faults), path, progress)
    found = ran.result(ran.history, ran.stalls)
    if ran.failures:
        return found
    last = ran.gaps[-1]
    losing = max(0.0, 1 - last.shares / job.layout.replicas * step_s / last.seconds)
    left_s = max(0.0, at + recovery_seconds(job, job.struck_by[0]) - last.end)
    return replace(found, pending_seconds=losing * left_s)


def _calm_step(job: PlannedJob) -> tuple[float, float]:
    """Return when the step after ``CALM_STEPS`` begins in a run without failures, and how long it takes. The
    median step of a shortened run would not do, since a slow GPU may delay most of its steps."""
    settings = replace(settings_of(job, 0), steps=CALM_STEPS + 1, faults="none", mtbf_minutes=None)
    return _last_step(msgspec.json.encode(settings)) or (0.0, job.model.step_seconds)


@lru_cache(maxsize=8)
def _last_step(settings: bytes) -> tuple[float, float] | None:
    timeline = Timeline()
    Emulation(msgspec.json.decode(settings, type=RunSettings), iter(()), timeline.observe).run()
    return (timeline.gaps[-1].begin, timeline.gaps[-1].seconds) if timeline.gaps else None


class _Run:
    """Emulates ``steps`` of a job into the folder ``path``, and holds what its log shows."""

    def __init__(
        self,
        job: PlannedJob,
        seed: int,
        steps: int,
        faults: Iterator[Interruption],
        path: Path,
        progress: Progress,
    ) -> None:
        whole = settings_of(job, seed)
        settings = replace(whole, steps=steps, max_virtual_hours=whole.stop_seconds / 3600)
        outcome = run(settings, faults, RunDir.create(path, settings), progress)
        if outcome.interrupted:
            raise KeyboardInterrupt
        self._job, self._seed, self._summary = job, seed, outcome.summary
        watcher = Watcher(steps)
        for entry in LogReader(path / EVENTS):
            watcher.observe(entry)
        self.history, self.stalls = watcher.finish(_calm_step(job)[1])
        self.gaps, self.has_rolled_back = watcher.timeline.gaps, watcher.has_rolled_back
        self.failures = [*outcome.failures, *([outcome.error] if outcome.error else [])]
        if not self._summary["complete"] and not self.failures:
            reached = self._summary["step_reached"]
            self.failures.append(f"the job stood still at step {reached:,} of {steps:,}")

    def result(self, history: History, stalls: Stalls) -> SeedResult:
        """Return the run's result, given its ``history`` and ``stalls`` with any skipped steps."""
        found = self._summary
        # A job starts once, so the time of its first admission must not be scaled up with its failures.
        start_s = min((span.begin for span in history.spans if span.state == TRAINING), default=0.0)
        seconds = history.seconds - min(start_s, START_STEPS * stalls.expected)
        stalls = dataclasses.replace(stalls, effective=min(1.0, stalls.effective * history.seconds / seconds))
        lost = {phase: spent / seconds for phase, spent in stalls.lost.items()}
        if self._job.shrinks:
            lost[SHRUNK] = stalls.shrunk / seconds
        lost[AWAY] = max(0.0, 1.0 - stalls.effective - sum(lost.values()))  # any unexplained rest
        return SeedResult(
            seed=self._seed,
            effective=stalls.effective,
            lost=lost,
            seconds=seconds,
            steps=found["steps_committed"],
            step_seconds=stalls.expected,
            rolled_back=stalls.rolled_back,
            faults=found["faults_injected"],
            history=history,
            checked={name: (each["checked"], each["violated"]) for name, each in found["invariants"].items()},
            failures=self.failures,
            trace_hash=found["trace_hash"],
        )

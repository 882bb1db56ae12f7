"""Leaves the steps between a recovery and the next failure out of a run, and adds them to its result.

Such steps are all alike, and failures are drawn ahead. So later failures move forward by a whole number of
steps, and strike at the same point of a step as before. The result is an ordinary, shorter run, which can be
checked and replayed. The length of a recovery is only estimated here; ``were_steady`` verifies it afterwards.
"""

import dataclasses
import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate

from msgspec.structs import replace

from emulator.forecast.recorded import BOOT_SECONDS
from emulator.virtual.emulation import STORAGE_S
from emulator.virtual.results.lost_time import Gap, Stalls
from faultinject import AnyFault
from faultinject.spares import Interruption
from faultinject.vocabulary import GpuBroken, Hang, LauncherDelay
from ftruntime.protocol.config import Timeouts

from .emulated import away_seconds, faults_of, steps_of
from .history import DOWN, History
from .job import PlannedJob
from .sizes import fetch_seconds

JOIN_STEPS = 6  # in which a process that has its state is admitted, and trains a usual step again
FETCHES = 3  # A replica on a slow link needs up to this multiple of the time that its state travels.
LEAD_STEPS = 2  # between a skip and the next failure
SHORT_INTERVAL = 10  # With checkpoints this many steps apart, keeping their phase costs next to nothing.


def restart_seconds(job: PlannedJob) -> float:
    """Return how long a restart takes at most, which for a job that shrinks may be into another layout."""
    return max(away_seconds(job), (job.shrink.reshard_seconds or 0.0) if job.shrinks else 0.0)


def recovery_seconds(job: PlannedJob, faults: Iterable[AnyFault]) -> float:
    """Return a generous estimate of the time from ``faults`` until the job trains steadily again."""
    stretch = 2 if job.runtime.batch == "constant" else 1
    fetch_s = FETCHES * fetch_seconds(job)
    seconds = restart_seconds(job) + fetch_s + JOIN_STEPS * stretch * job.model.step_seconds
    for fault in faults:
        if isinstance(fault, Hang):
            seconds += job.runtime.timeouts.get("round", Timeouts().round)
        elif isinstance(fault, LauncherDelay):
            seconds += fault.seconds
        # A repair is a disturbance of its own. Until it, a shrunk replica lengthens a constant batch's steps.
        elif not isinstance(fault, GpuBroken) or (job.shrinks and stretch > 1):
            seconds += getattr(fault, "duration", 0.0)
    return seconds


class Skips:
    """Plans which steps of one seed are skipped, and converts between the job's time and the shorter run's.

    step_s:      the exact duration of an undisturbed step
    patience:    the factor by which the estimate of each recovery is stretched
    rolls_back:  whether only whole checkpoint intervals are skipped, so that a rollback loses as many steps
                 as in the whole run
    """

    def __init__(
        self, job: PlannedJob, seed: int, step_s: float, patience: float = 1.0, rolls_back: bool = False
    ) -> None:
        self._job, self._seed, self._step_s = job, seed, step_s
        every = job.runtime.checkpoint_every
        self.rolls_back = rolls_back or job.layout.replicas == 1 or 0 < every <= SHORT_INTERVAL
        skips = [(at, steps) for at, steps in self._plan(patience) if steps > 0]
        self._begins_s = [at for at, _ in skips]  # in the job's time
        self._lengths_s = [steps * step_s for _, steps in skips]
        self._sums_s = list(accumulate(self._lengths_s, initial=0.0))
        self._seams_s = [at - self._sums_s[n] for n, at in enumerate(self._begins_s)]  # in the run's time
        self.steps = sum(steps for _, steps in skips)

    def _plan(self, patience: float) -> Iterator[tuple[float, int]]:
        """Yield the time at which each steady period begins, and how many of its steps can be skipped."""
        job, step_s = self._job, self._step_s
        end_s = steps_of(job) * step_s
        interval = (job.runtime.checkpoint_every or steps_of(job)) if self.rolls_back else 1
        storage_s = STORAGE_S if self.rolls_back else 0.0
        steady_s = patience * JOIN_STEPS * step_s + storage_s
        late_s = 0.0  # the most by which failures have delayed the last step
        for at, faults in self._disturbances(end_s):
            steps = int((min(at, end_s) - steady_s) / step_s) - LEAD_STEPS
            yield steady_s, steps if at > end_s + late_s else steps - steps % interval
            if at >= end_s:
                return
            repeated_s = min(at, (interval - 1) * step_s)
            busy_s = patience * (recovery_seconds(job, faults) + 2 * storage_s + repeated_s)
            steady_s, late_s = max(steady_s, at + busy_s), late_s + busy_s

    def _disturbances(self, end_s: float) -> list[tuple[float, Interruption]]:
        """Return failures and repairs in order of time, up to the first failure after ``end_s``."""
        found: list[tuple[float, Interruption]] = [(math.inf, ())]
        for faults in faults_of(self._job, self._seed):
            at = faults[0].at or 0.0
            found.append((at, faults))
            if at >= end_s:
                break
            found += [(at + fault.duration, ()) for fault in faults if isinstance(fault, GpuBroken)]
        return sorted(found, key=lambda each: each[0])

    def faults(self) -> Iterator[Interruption]:
        """Return the seed's faults at their times in the shorter run."""
        return (tuple(map(self._moved, faults)) for faults in faults_of(self._job, self._seed))

    def _moved(self, fault: AnyFault) -> AnyFault:
        at = fault.at or 0.0
        if isinstance(fault, GpuBroken):
            skipped_s = self._skipped_before(at + fault.duration) - self._skipped_before(at)
            fault = replace(fault, duration=fault.duration - skipped_s)
        return replace(fault, at=round(at - self._skipped_before(at), 3))

    def _skipped_before(self, job_s: float) -> float:
        return self._sums_s[bisect_right(self._begins_s, job_s)]

    def in_job(self, run_s: float) -> float:
        """Convert a time of the shorter run to the job's."""
        return run_s + self._sums_s[bisect_right(self._seams_s, run_s)]

    def were_steady(self, history: History, gaps: Sequence[Gap]) -> bool:
        """Return whether no recovery was under way wherever steps were skipped."""
        job = self._job
        longest_s = restart_seconds(job) + max(BOOT_SECONDS)  # A replica that is down longer awaits a repair.
        downs = [span for span in history.spans if span.state == DOWN] if job.shrinks else []
        for at in self._seams_s:
            gap = _gap_at(gaps, at)
            waiting = sum(span.begin + longest_s < at < span.end for span in downs)
            is_whole = len(gap.contributors) + waiting == history.replicas
            is_usual = job.shrinks or math.isclose(gap.seconds, self._step_s, rel_tol=1e-3)
            if not (at <= gap.end and gap.quiet and not gap.again and is_whole and is_usual):
                return False
        return True

    def restored(self, history: History, stalls: Stalls, gaps: Sequence[Gap]) -> tuple[History, Stalls]:
        """Return the results of the whole run. Skipped steps count like the step at which they were cut."""
        useful_s, shrunk_s = stalls.effective * history.seconds, stalls.shrunk
        for at, length_s in zip(self._seams_s, self._lengths_s, strict=True):
            if at <= history.seconds and (gap := _gap_at(gaps, at)).seconds:
                share_s = length_s / gap.stretch / history.replicas
                useful_s += gap.shares * share_s
                shrunk_s += gap.lacking * share_s
        whole = replace(
            history,
            seconds=self.in_job(history.seconds),
            spans=[replace(s, begin=self.in_job(s.begin), end=self.in_job(s.end)) for s in history.spans],
            strikes=[replace(strike, at=self.in_job(strike.at)) for strike in history.strikes],
            stalls=[replace(stall, at=self.in_job(stall.at)) for stall in history.stalls],
        )
        return whole, dataclasses.replace(stalls, effective=useful_s / whole.seconds, shrunk=shrunk_s)


def _gap_at(gaps: Sequence[Gap], run_s: float) -> Gap:
    """Return the step that was under way at ``run_s``, or an empty one if none had begun."""
    count = bisect_right(gaps, run_s, key=lambda gap: gap.begin)
    return gaps[count - 1] if count else Gap(0.0)

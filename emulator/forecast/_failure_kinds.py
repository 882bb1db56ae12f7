"""Lists the kinds of failure that a job can expect in its planned days, each in its worst form.

The seeds of a job that seldom fails draw one failure each. So each kind also gets a short run of its own.
"""

import math
from collections import Counter
from collections.abc import Iterator
from itertools import takewhile
from random import Random
from typing import Final, NamedTuple

from msgspec.structs import asdict, replace

from emulator.forecast.recorded import _faults
from faultinject import kind_of
from faultinject.causes import CAUSES
from faultinject.model import RACKS_OF_BURSTS
from faultinject.spares import Interruption
from faultinject.vocabulary import Crash, GpuBroken, Hang, LauncherDelay, Slow

from . import emulated
from ._skips import recovery_seconds, restart_seconds
from .availability import UNLIKELY, independent_outages, mean_outages, outages_in_plan
from .job import PlannedJob, Run, changed
from .sizes import fetch_seconds
from .survey import survey

CALM_STEPS = 2  # that a kind's run commits before its failure
STALL_STEPS = 7  # that it commits afterwards, unless it waits for the recovery
JOIN_STEPS = 2  # until a replica that has its state trains
LATE = 0.97  # of a step or a wait. A failure so late stalls the job longest, since nothing hides its wait.
LONGEST_HANG: Final = "never_joins"
NAMES = {
    "hang": "a hang",
    "pause": "a paused process",
    "link_flap": "a flapping link",
    "nan_gradient": "a NaN gradient",
    "corrupt_gradient": "a corrupt gradient",
}


class FailureKind(NamedTuple):
    """Describes a kind of failure, of which the job expects ``expected`` in its planned days.

    share:     its part of all failures; 0 for a coincidence of several
    failures:  its faults, the first at time 0
    """

    name: str
    share: float
    expected: float
    failures: tuple[Interruption, ...]


class StruckJob(PlannedJob, frozen=True, kw_only=True):
    """A job whose run meets ``struck_by`` in place of random failures."""

    struck_by: tuple[Interruption, ...]


class _Worst(Random):
    """Draws the longest duration and the highest factor of each fault."""

    def uniform(self, a: float, b: float) -> float:
        return b


def failure_kinds(job: PlannedJob) -> list[FailureKind]:
    """Return the kinds of single failures, the commonest first, and then the coincidences that are likely."""
    weights: dict[str, float] = {}
    examples: dict[str, Interruption] = {}
    for weight, faults in _single_failures(job):
        if weight:
            weights[name_of(faults)] = weights.get(name_of(faults), 0.0) + weight
            examples[name_of(faults)] = tuple(
                replace(fault, variant=LONGEST_HANG) if isinstance(fault, Hang) else fault for fault in faults
            )
    kinds = []
    for name in sorted(weights, key=lambda name: -weights[name]):
        share = weights[name] / sum(weights.values())
        kinds.append(FailureKind(name, share, share * planned_failures(job), (examples[name],)))
    # A log's own bursts are emulated in their place.
    return kinds if job.recorded else [*kinds, *_coincidences(job, kinds)]


def struck_jobs(job: PlannedJob) -> Iterator[StruckJob]:
    """Yield the run of each of ``failure_kinds``. A replica returns in the same way after any failure, so
    only the first run waits for that. The others end soon after the job trains again."""
    step_s = job.model.step_seconds
    plain = changed(job, "failures.restart_seconds", restart_seconds(job))
    for number, kind in enumerate(failure_kinds(job)):
        last = kind.failures[-1]
        after_s = STALL_STEPS * step_s if number else recovery_seconds(job, last)
        run = Run(hours=(CALM_STEPS * step_s + (last[0].at or 0.0) + after_s) / 3600)
        yield StruckJob(**asdict(replace(plain, recorded=(), run=run)), struck_by=kind.failures)


def kinds_drawn(job: PlannedJob, seed: int) -> list[str]:
    """Return the names of the kinds that strike in a seed's hours, early enough to show their cost."""
    end_s = 3600 * job.run.hours - emulated.away_seconds(job)
    early = takewhile(lambda faults: (faults[0].at or 0.0) < end_s, emulated.whole_faults_of(job, seed))
    return sorted({name_of(faults) for faults in early if faults[-1].cause})


def name_of(faults: Interruption) -> str:
    fault = faults[-1]
    if isinstance(faults[0], LauncherDelay):
        return "a reboot"
    if isinstance(fault, Crash | GpuBroken):
        return "a crash" if fault.rank else f"a lost {fault.target().name}"
    if isinstance(fault, Slow):
        return "a slow link" if fault.part == "link" else "a slow GPU"
    return NAMES[kind_of(fault)]


def planned_failures(job: PlannedJob) -> float:
    return 86_400 * job.plan.days / emulated.mtbf_seconds(job)


def expected_outages(job: PlannedJob) -> float:
    """Return how often all replicas are down at once in the planned days, or 0 if that is unlikely. Unlike
    ``outages_in_plan``, this counts clusters of failures, and power cuts that were not drawn."""
    found = _undrawn_outages(job)
    return max(outages_in_plan(job), found if found > UNLIKELY else 0.0)


def rollbacks_in_plan(job: PlannedJob) -> float:
    """Return ``expected_outages`` however unlikely they are, with those of the days that a log lacks."""
    unlogged = max(0.0, 1 - survey(job).seconds / 86_400 / job.plan.days) if job.recorded else 0.0
    by_chance = unlogged * independent_outages(job, emulated.away_seconds(job))
    return max(mean_outages(job), _undrawn_outages(job), by_chance)


def _undrawn_outages(job: PlannedJob) -> float:
    if job.recorded:
        return 0.0
    found = overlaps(job, job.layout.replicas, emulated.away_seconds(job))
    if job.shape.buildings_used == 1 < job.layout.replicas:
        found += planned_failures(job) * job.failures.bursts * (1 - RACKS_OF_BURSTS)
    return found


def unlogged_overlaps(job: PlannedJob, replicas: int) -> float:
    """Return how often chance would take ``replicas`` down at once in the planned days that the job's log is
    too short for. Return 0 if that is unlikely, or if the log has such a burst."""
    found = survey(job) if job.recorded else None
    if found is None or any(burst.replicas >= replicas for burst in found.worst) or replicas == 1:
        return 0.0
    fatal = overlaps(job, replicas, emulated.away_seconds(job), emulated.fatal_share(job))
    count = fatal * (1 - found.seconds / 86_400 / job.plan.days)
    return count if count > UNLIKELY else 0.0


def overlaps(job: PlannedJob, replicas: int, within_s: float, fatal: float = 1.0) -> float:
    """Return how often ``replicas`` different replicas fail ``within_s`` in the planned days, if the share
    ``fatal`` of all failures takes a replica down. It is the first term of a series, for rare overlaps."""
    total, others, shape = job.layout.replicas, replicas - 1, _weibull_shape(job)
    scale_s = emulated.mtbf_seconds(job) / math.gamma(1 + 1 / shape)
    odds = fatal * math.gamma(1 + shape) * math.pow(within_s / scale_s, shape) / total  # that one is down
    if not odds:
        return 0.0
    ways = math.lgamma(total) - math.lgamma(total - others) - math.lgamma(1 + others * shape)
    log_chance = ways + others * math.log(odds) - (total - 1) * math.log1p(odds)
    return fatal * planned_failures(job) * math.exp(min(0.0, log_chance))


def _weibull_shape(job: PlannedJob) -> float:
    """Return the shape of the times between failures. Many components together fail at a constant rate."""
    return 1.0 if job.failures.per_component else job.failures.weibull_shape or 1.0


def _single_failures(job: PlannedJob) -> Iterator[tuple[float, Interruption]]:
    """Yield each failure of the job's log or of the table of causes, with its weight."""
    gpus, rng = range(job.ranks_per_replica)[-1:], _Worst(0)
    if job.recorded:
        events = {(event.effect, event.cause): event for event in job.recorded}
        for key, count in Counter((event.effect, event.cause) for event in job.recorded).items():
            yield count, _faults(events[key], 0.0, 0, gpus, 0.0, rng)
        return
    bursts = job.failures.bursts
    for cause in CAUSES:
        for make, percent in cause.outcomes.items():
            share = (1 - bursts) * cause.percent / 100 * percent / 100
            yield share, make(rng, (0, gpus[0]), 0.0, cause.name)
    yield bursts * RACKS_OF_BURSTS, (Crash(rack=(0, 0), at=0.0, cause="rack power"),)
    yield bursts * (1 - RACKS_OF_BURSTS), (Crash(building=0, at=0.0, cause="building power"),)


def _coincidences(job: PlannedJob, kinds: list[FailureKind]) -> Iterator[FailureKind]:
    """Yield the likely ones of these: two stalls in a row, the loss of the quorum, and that of all."""
    total = job.layout.replicas
    wait_s = 2 * emulated.settings_of(job, 0).job_config().timeouts.chunk
    silent = (1 - job.failures.bursts) * (emulated.hang_share(job) + emulated.lost_host_share(job))
    if total - job.min_replicas >= 2 and (expected := overlaps(job, 2, wait_s, silent)) > UNLIKELY:
        hangs = tuple(
            (Hang(rank=(n, 0), variant=LONGEST_HANG, at=n * LATE * wait_s, cause="hang"),) for n in range(2)
        )
        yield FailureKind("two hangs in a row", 0.0, expected, hangs)
    fatal = sum(kind.share for kind in kinds if isinstance(kind.failures[0][-1], Crash | Hang))
    down_s = emulated.away_seconds(job) + fetch_seconds(job) + JOIN_STEPS * job.model.step_seconds
    for count in sorted({total - job.min_replicas + 1, total} - {1}):
        if (expected := overlaps(job, count, down_s, fatal)) > UNLIKELY:
            # The closer the failures, the longer the stall. Closer ones than these are unlikely.
            within_s = down_s * math.pow(UNLIKELY / expected, 1 / (count - 1) / _weibull_shape(job))
            times_s = (round(n * within_s / (count - 1), 3) for n in range(count))
            crashes = tuple((Crash(rank=(n, 0), at=at, cause="crash"),) for n, at in enumerate(times_s))
            yield FailureKind(f"the loss of {count} replicas at once", 0.0, expected, crashes)

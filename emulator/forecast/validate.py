"""Validates a job: checks that it fits its machines and, only if it does, emulates it."""

from collections.abc import Sequence
from pathlib import Path

import msgspec

from ._failure_kinds import failure_kinds, struck_jobs
from ._skips import recovery_seconds
from .answer import Answer, answer
from .capacity import Check
from .emulated import away_seconds, early_seconds, mtbf_seconds, settings_of
from .job import PlannedJob, changed
from .runs import Task
from .seed import SeedResult
from .survey import Burst, survey

SEEDS, FIRST = "seeds", "seed-0"  # folders: results of runs; what the first run leaves behind
DRILL_STEPS = 200
DRILL_AWAY = 0.25  # share of the replicas that are away on average in a drill
DRILL_CHECKPOINTS = 10  # steps between checkpoints; a drill sometimes loses all replicas
BURST_MARGIN_STEPS = 10  # A burst's run trains this long before the burst, and after its restarts.


def drill_of(job: PlannedJob) -> PlannedJob:
    """Return a stress-test variant of ``job``, with so many failures that a quarter of its replicas is down.

    It tests the invariants under the job's kinds of failures. Its effective training time is meaningless.
    """
    # A hang costs a timeout however quick the restart is. With more failures, no step might ever commit.
    away_s = max(away_seconds(job), settings_of(job, 0).job_config().timeouts.round)
    apart = away_s / (DRILL_AWAY * job.layout.replicas)
    drawn = msgspec.structs.replace(job, recorded=())
    often = changed(drawn, "failures.mtbf_minutes", min(mtbf_seconds(job), apart) / 60)
    if job.shrinks:  # as many GPUs are in repair at a time as in the job
        faster = mtbf_seconds(job) / mtbf_seconds(often)
        often = changed(often, "failures.repair_hours", job.failures.repair_hours / faster)
    often = changed(often, "runtime.checkpoint_every", DRILL_CHECKPOINTS)
    return changed(often, "run.hours", DRILL_STEPS * job.model.step_seconds / 3600)


def burst_job(job: PlannedJob, burst: Burst) -> PlannedJob:
    """Return the same job, cut to the time around one burst of its failures."""
    margin_s = BURST_MARGIN_STEPS * job.model.step_seconds
    begin_s = max(burst.begin, burst.end - 2 * away_seconds(job))
    seconds = burst.end - begin_s + 2 * (away_seconds(job) + margin_s)
    around = changed(job, "run.hours", seconds / 3600)
    return msgspec.structs.replace(around, burst_at=begin_s - margin_s)


def _seed_job(job: PlannedJob, seed: int) -> PlannedJob:
    """Return the job of a seed's run. If a job that shrinks meets its failure early, the run ends after the
    recovery: the loss until the repair is then calculated, and its steps could not all be skipped."""
    if not (job.shrinks and early_seconds(job, seed)):
        return job
    seconds = 3 * (recovery_seconds(job, ()) + BURST_MARGIN_STEPS * job.model.step_seconds)
    return changed(job, "run.hours", min(job.run.hours, seconds / 3600))


def tasks_of(job: PlannedJob, out: Path | None) -> list[Task]:
    """Return the emulations to run: a stress test, and one for each seed, kind of failure and worst burst.

    out:  the folder in which the first seed's run is kept, if any
    """
    keep = None if out is None else out / FIRST
    return [
        Task(drill_of(job), 0),
        *(Task(_seed_job(job, seed), seed, None if seed else keep) for seed in range(job.run.seeds)),
        *(Task(struck, 0) for struck in struck_jobs(job)),
        *(Task(burst_job(job, burst), 0) for burst in survey(job).worst),
    ]


def answer_of(job: PlannedJob, checks: list[Check], results: Sequence[SeedResult]) -> Answer:
    """Build the go or no-go verdict from ``results``, which are in the order of the runs of ``tasks_of``."""
    end = 1 + job.run.seeds
    bursts = end + len(failure_kinds(job))
    return answer(job, checks, results[1:end], results[0], results[bursts:], results[end:bursts])

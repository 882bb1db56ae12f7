"""From a job to its answer: capacity first, and only if the job fits its machines, the runs."""

from __future__ import annotations

from pathlib import Path

import msgspec

from .answer import Answer, answer
from .capacity import Check
from .emulated import away_seconds, mtbf_seconds
from .job import Job, changed
from .runs import OnProgress, ResultCache, Task, carry_out
from .seed import SeedResult

SEEDS, FIRST = "seeds", "seed-0"  # folders: results of runs; what the first run leaves behind
DRILL_STEPS = 200
DRILL_AWAY = 0.25  # share of the replicas that are away on average in a drill
DRILL_CHECKPOINTS = 10  # steps between checkpoints; a drill sometimes loses all replicas


def drill_of(job: Job) -> Job:
    """The same job with failures so close together that a quarter of its replicas is always away.

    It shows that the protocol holds under the job's own causes; its effective time is meaningless.
    """
    apart = away_seconds(job) / (DRILL_AWAY * job.layout.replicas)
    drawn = msgspec.structs.replace(job, recorded=())
    often = changed(drawn, "failures.mtbf_minutes", min(mtbf_seconds(job), apart) / 60)
    if job.shrinks:  # as many GPUs are in repair at a time as in the job
        faster = mtbf_seconds(job) / mtbf_seconds(often)
        often = changed(often, "failures.repair_hours", job.failures.repair_hours / faster)
    often = changed(often, "runtime.checkpoint_every", DRILL_CHECKPOINTS)
    return changed(often, "run.hours", DRILL_STEPS * job.model.step_seconds / 3600)


def tasks_of(job: Job, out: Path | None) -> list[Task]:
    """The drill, and a run for each seed. ``out``: where the first run is kept for people; None: nowhere."""
    keep = None if out is None else out / FIRST
    return [
        Task(drill_of(job), 0),
        *(Task(job, seed, None if seed else keep) for seed in range(job.run.seeds)),
    ]


def emulated(
    job: Job,
    checks: list[Check],
    tasks: list[Task],
    out: Path,
    jobs: int,
    engine: str,
    on_progress: OnProgress,
) -> tuple[Answer, list[SeedResult]]:
    """The answer of a job that fits its machines, and its runs. Raises what ``carry_out`` does."""
    drill, *runs = carry_out(tasks, ResultCache(out / SEEDS), jobs, engine, on_progress)
    return answer(job, checks, runs, drill), runs

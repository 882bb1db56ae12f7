"""Counts the commit, which is part of each step of a Trainer, and which a synchronous job does not have."""

from typing import Final

from emulator.gpu.timing.commit import commit_seconds

from .job import PlannedJob

MAX_COMMIT_SHARE: Final = 0.5  # of a step; a shorter step cannot have the usual model's commit


def commit_share(job: PlannedJob) -> float:
    """Return the share of the job's step that its commit takes."""
    step_s = job.model.step_seconds
    if (seen_s := job.seen.commit_seconds) and seen_s < step_s:
        return seen_s / step_s
    return min(MAX_COMMIT_SHARE, commit_seconds(job.layout.replicas) / step_s)


def computing_days(job: PlannedJob) -> float:
    """Return the planned days without their commits, which is the training that every system must do."""
    return job.plan.days * (1 - commit_share(job))

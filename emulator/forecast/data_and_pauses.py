"""Computes what a script's own habits cost: the seek of a restarted replica in a stream that has no state,
and the pauses for evaluation. ``ftruntime/train/README.md`` says who waits for either."""

import math
from typing import NamedTuple

from .emulated import fatal_share, mtbf_seconds
from .job import PlannedJob
from .sizes import fetch_seconds


class Seek(NamedTuple):
    """A restart reads past the data of ``steps`` steps, for ``seconds``. If it ``stalls``, all wait."""

    steps: float
    seconds: float
    stalls: bool
    lost_seconds: float  # of the whole job's training


def seek_at(job: PlannedJob, step: float) -> Seek:
    """Return the longest seek up to ``step``, which is that at an epoch's end if one has ended."""
    steps = min(step, job.data.epoch_steps or step)
    seconds = steps * job.data.seek_seconds
    gains = 1 - job.data.seek_seconds / job.model.step_seconds  # on the replicas that train meanwhile
    if _all_wait(job) or gains <= 0:
        return Seek(steps, seconds, True, seconds)
    return Seek(steps, seconds / gains, False, seconds / gains * _absence_cost(job))


def mean_seek(job: PlannedJob) -> Seek:
    return seek_at(job, seek_at(job, job.planned_steps).steps / 2)


def seek_share(job: PlannedJob) -> float:
    """Return the share of the time that seeks cost over the planned days."""
    lost_s = fatal_share(job) * mean_seek(job).lost_seconds
    return lost_s / (lost_s + mtbf_seconds(job))


def evaluation_share(job: PlannedJob) -> float:
    """Return the share of the time that the pauses cost."""
    lost_s = job.evaluation.duration_seconds * (1.0 if _all_wait(job) else _absence_cost(job))
    return lost_s / (lost_s + job.evaluation.every_steps * job.model.step_seconds)


def behind_share(job: PlannedJob) -> float:
    """Return the share of the time in which the replica that evaluates lacks the newest steps, so that it is
    no backup of the others. It misses none if they wait for it."""
    if not job.evaluation.duration_seconds or _all_wait(job):
        return 0.0
    period_s = job.evaluation.every_steps * job.model.step_seconds / (1 - evaluation_share(job))
    return min(1.0, (job.evaluation.duration_seconds + fetch_seconds(job)) / period_s)


def _all_wait(job: PlannedJob) -> bool:
    """Return whether no step can be trained without the replica that seeks or pauses."""
    return job.min_replicas == job.layout.replicas or (job.data.sharded and job.runtime.batch == "constant")


def _absence_cost(job: PlannedJob) -> float:
    """Return the share of its speed that the job loses while one of several replicas is away."""
    replicas, microbatches = job.layout.replicas, job.runtime.microbatches
    if job.runtime.batch == "elastic":
        return 1 / replicas
    return 1 - microbatches / math.ceil(microbatches * replicas / (replicas - 1))

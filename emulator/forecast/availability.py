"""Computes the losses that build up over days and so are not emulated: waiting for spare hosts, maintenance,
going back to a checkpoint when all replicas fail at once, and the script's seeks, pauses and commits."""

import math
from bisect import bisect_left

from faultinject.causes import CAUSES
from faultinject.spares import BREAK_HOSTS

from ._commit import commit_share
from .data_and_pauses import behind_share, evaluation_share, mean_seek, seek_share
from .emulated import away_seconds, fatal_share, hang_share, mtbf_seconds
from .job import MONTH_HOURS, PlannedJob
from .sizes import initial_weights_seconds, read_seconds
from .survey import survey

ROLLBACKS = "rollbacks"
INITIAL_WEIGHTS = "initial weights"
NO_SPARE = "no spare host"
MAINTENANCE = "maintenance"
SEEKING = "seeking"
EVALUATION = "evaluation"
COMMIT = "commit"
PLANNED = (MAINTENANCE, EVALUATION, COMMIT)  # the losses that no failure causes
NEGLIGIBLE = 5e-4  # With enough spare hosts, waiting for one costs less than this share of the time.
UNLIKELY = 0.05  # With fewer expected outages, a plan has none with 95 % confidence.
LEAST_SHOWN = 5e-5  # A report would list a smaller share as 0.00 %.
TAIL_DEVIATIONS = 10


def long_term_losses(job: PlannedJob) -> dict[str, float]:
    """Return the nonzero losses by cause, each as a share of the time that those before it leave."""
    losses = {
        ROLLBACKS: _rollback_share(job),
        INITIAL_WEIGHTS: _recovery_reads_share(job),
        SEEKING: seek_share(job),
        NO_SPARE: 0.0 if job.layout.spare_hosts is None else waiting_share(job, job.layout.spare_hosts),
        MAINTENANCE: maintenance_share(job),
        EVALUATION: evaluation_share(job),
        COMMIT: commit_share(job),
    }
    return {name: min(1.0, share) for name, share in losses.items() if share}


def maintenance_share(job: PlannedJob) -> float:
    """Return the share of the time that each replica is away for maintenance and the restart after it."""
    hours = job.plan.maintenance_hours
    return (hours + away_seconds(job) / 3600) / MONTH_HOURS if hours else 0.0


def hosts_in_repair(job: PlannedJob) -> float:
    """Return how many hosts are in repair at a time, on average."""
    if job.recorded:
        return survey(job).mean_hosts_out
    breaking = sum(c.percent for c in CAUSES if c.name in BREAK_HOSTS) / sum(c.percent for c in CAUSES)
    return breaking * 3600 * job.failures.repair_hours / mtbf_seconds(job)


def spares_needed(job: PlannedJob) -> int:
    """Return the spare hosts that a job needs: the mean number of hosts in repair plus two standard
    deviations, or the peak of its log if that is higher."""
    mean = hosts_in_repair(job)
    return math.ceil(max(mean + 2 * math.sqrt(mean), survey(job).most_hosts_out if job.recorded else 0))


def spares_held(job: PlannedJob) -> int:
    """Return the number of paid spare hosts: the job file's value, or enough to make waiting negligible."""
    if job.layout.spare_hosts is not None:
        return job.layout.spare_hosts
    least = spares_needed(job)
    return least + bisect_left(
        range(least, 2 * least + 20), True, key=lambda spares: waiting_share(job, spares) < NEGLIGIBLE
    )


def waiting_share(job: PlannedJob, spares: int) -> float:
    """Return the share of the training time that is lost because all ``spares`` are in use.

    The number of hosts in repair is taken to be Poisson distributed. Each one beyond the spares stops a
    replica, and below ``min_replicas`` all stop. For replicas that shrink instead, the loss is emulated.
    """
    mean = hosts_in_repair(job)
    if job.shrinks or not mean:
        return 0.0
    replicas = job.layout.replicas
    reach = TAIL_DEVIATIONS * (math.sqrt(mean) + 1)
    share = 0.0
    for hosts in range(max(spares + 1, int(mean - reach)), int(mean + reach)):
        chance = math.exp(hosts * math.log(mean) - mean - math.lgamma(hosts + 1))
        waiting = replicas * (1 - (1 - 1 / replicas) ** (hosts - spares))
        share += chance * (1.0 if replicas - waiting < job.min_replicas - 1e-9 else waiting / replicas)
    return share


def outages_in_plan(job: PlannedJob) -> float:
    """Return ``mean_outages``, or 0 if none was logged or drawn, and one is unlikely."""
    outages = mean_outages(job)
    return outages if survey(job).outages or outages > UNLIKELY else 0.0


def mean_outages(job: PlannedJob) -> float:
    """Return how often in the planned days a failure is expected to take the last copy of the newest step."""
    down_s = away_seconds(job) + fatal_share(job) * mean_seek(job).seconds
    by_chance = independent_outages(job, down_s, behind_share(job))
    found = survey(job)
    if not found.seconds:
        return by_chance
    of_script = by_chance - independent_outages(job, away_seconds(job))  # A survey knows no seek or pause.
    return found.outages * 86_400 * job.plan.days / found.seconds + of_script


def independent_outages(job: PlannedJob, down_s: float, behind: float = 0.0) -> float:
    """Return how many failures in the planned days find all other replicas down, if each fails by itself and
    is down for ``down_s``. One replica is also no backup for the share ``behind`` of the time."""
    replicas = job.layout.replicas
    down = down_s / (down_s + replicas * mtbf_seconds(job))
    alone = down ** (replicas - 1)
    if behind:  # The failure must strike another replica than that one.
        alone += behind * (1 - down) * (replicas - 1) / replicas * down ** (replicas - 2)
    return 86_400 * job.plan.days / mtbf_seconds(job) * alone


def steps_per_rollback(job: PlannedJob) -> float:
    """Return the mean number of steps since the last checkpoint, or since the start if none is saved."""
    return min(job.runtime.checkpoint_every or job.planned_steps, job.planned_steps) / 2


def _recovery_reads_share(job: PlannedJob) -> float:
    """Return the share of time in which recovering replicas read the initial weights while others train."""
    replicas = job.layout.replicas
    share = initial_weights_seconds(job) / replicas / mtbf_seconds(job)
    return share if replicas > 1 and share >= LEAST_SHOWN else 0.0


def _rollback_share(job: PlannedJob) -> float:
    """Return the share of time that outages of all replicas cost. Each outage loses the steps since the last
    checkpoint, and the time in which one replica reads that checkpoint and each reads the initial weights.
    Restart time is counted with the other failures."""
    seconds = steps_per_rollback(job) * job.model.step_seconds + read_seconds(job)
    seconds += job.layout.replicas * initial_weights_seconds(job)
    if job.layout.replicas == 1:  # It saves before it restarts for a hang.
        seconds -= hang_share(job) * steps_per_rollback(job) * job.model.step_seconds
    return outages_in_plan(job) * seconds / (86_400 * job.plan.days)

"""Estimates by arithmetic whether a job of one replica would train more if its GPUs formed several."""

from typing import Final

from emulator.gpu.timing.commit import commit_seconds
from ftruntime.protocol.config import Timeouts

from .availability import INITIAL_WEIGHTS, ROLLBACKS, long_term_losses
from .capacity import gpu_memory, network
from .emulated import away_seconds, hang_share, lost_host_share, mtbf_seconds, silent_host_seconds
from .job import PlannedJob, changed
from .record import duration_text
from .sizes import exposed_seconds, ftar_seconds

SPLITS: Final = range(2, 9)  # further replicas gain little, and each GPU holds more of the model
PAYS: Final = 0.01  # of the time; a smaller gain is not worth the memory and the second network


def more_replicas(job: PlannedJob) -> str:
    """Return a sentence on the best split into replicas of whole hosts, or "" if the job has several."""
    if job.layout.replicas > 1:
        return ""
    gpus, step_s = job.ranks_per_replica, job.model.step_seconds
    whole = changed(job, "cluster.gpus", gpus)
    hosts, rest = divmod(gpus, job.cluster.gpus_per_host)
    splits = [changed(whole, "layout.replicas", n) for n in SPLITS if not rest and hosts % n == 0]
    fitting = [one for one in splits if gpu_memory(one, False).ok and network(one, False).ok]
    if not fitting:
        why = (
            "the model or its gradients need more memory or network" if splits else "the hosts do not divide"
        )
        return f"none of {SPLITS[0]} to {SPLITS[-1]} fit, because {why}"
    best = min(fitting, key=lambda one: _failures_cost(one) + exposed_seconds(one) / step_s)
    saved = _failures_cost(job) - _failures_cost(best)
    longer_commit = (commit_seconds(best.layout.replicas) - commit_seconds(1)) / step_s
    cost = exposed_seconds(best) / step_s + longer_commit
    gain = saved - cost
    unhidden = saved - longer_commit - ftar_seconds(best) / step_s
    found = (
        f"{best.layout.replicas} replicas of {best.ranks_per_replica:,} GPUs would change the training time "
        f"by about {100 * gain:+.2f} points, net of {100 * cost:.2f} for the all-reduce and a longer commit "
        f"({100 * unhidden:+.2f} without overlap, as with the nccl back end)"
    )
    if gain >= PAYS:
        return f"they pay: {found}; judge them with --set layout.replicas={best.layout.replicas}"
    gap_s = mtbf_seconds(job) * saved / (PAYS + cost)
    when = f"; they gain a whole point with a failure every {duration_text(gap_s)}" if saved > 0 else ""
    return f"they hardly pay: {found}{when}"


def _failures_cost(job: PlannedJob) -> float:
    """Return the share of the time that goes to restarts, repeated steps, rollbacks and silent faults."""
    replicas = job.layout.replicas
    each_s = away_seconds(job) / replicas + (job.model.step_seconds if replicas > 1 else 0.0)
    timeouts = Timeouts(**job.runtime.timeouts)
    silences = (hang_share(job), timeouts.round), (lost_host_share(job), silent_host_seconds(job))
    for share, silent_s in silences:
        stall_s = min(silent_s, 2 * timeouts.chunk)  # After it, only the silent replica is idle.
        each_s += share * (stall_s + (silent_s - stall_s) / replicas)
    losses = long_term_losses(job)
    of_storage = losses.get(ROLLBACKS, 0.0) + losses.get(INITIAL_WEIGHTS, 0.0)
    return min(1.0, each_s / mtbf_seconds(job) + of_storage)

"""Simulates the replacement of failed hosts by spares, to find how many replicas come to span buildings."""

from __future__ import annotations

import msgspec

from emulator.virtual.job.gpu_pool import GpuPool
from faultinject.spares import broken_gpus
from faultinject.vocabulary import Crash, GpuBroken, Hang

from .availability import spares_held
from .emulated import mtbf_seconds, settings_of
from .gpu_loss import MOST_WARM_UP_FAILURES, at_rate, failures_until
from .job import PlannedJob, changed

MEASURED_FAILURES = 200


def spanning_share(job: PlannedJob) -> float | None:
    """Return the mean share of replicas that use a spare host in another building, simulated with the
    published failure causes at the job's rate. Return None if there are too many repairs to simulate."""
    gap_s = mtbf_seconds(job)
    repair_s = 3600 * job.failures.repair_hours
    if not repair_s / MOST_WARM_UP_FAILURES < gap_s < float("inf"):
        return None
    # The length of emulated runs, which limits their failure rate, does not matter here.
    failing = changed(at_rate(job, 1.0), "run.hours", gap_s / 3600)
    pool = GpuPool(msgspec.structs.replace(settings_of(failing, 0), spare_hosts=spares_held(job)))
    counts = []
    for faults in failures_until(failing, MEASURED_FAILURES * gap_s):
        now = faults[0].at or 0.0
        if now:  # the hosts that are in repair at the start break at time 0
            counts.append(len(pool.spares.spanning))
        for fault in faults:
            if isinstance(fault, GpuBroken):
                pool.fail(*broken_gpus(fault, job.shape), now + fault.duration, now)
            elif isinstance(fault, Crash | Hang):  # at any restart a replica may return to one building
                for replica in sorted(fault.target().replicas(job.shape)):
                    pool.allocate(replica, now)
    return sum(counts) / max(1, len(counts)) / job.layout.replicas

"""Planning figures: days, GPU-hours, cost and spare hosts."""

import msgspec

from ftruntime.protocol.config import JobConfig

from ._commit import computing_days
from .availability import spares_held, spares_needed
from .compare import System
from .job import MONTH_HOURS, PlannedJob
from .sizes import checkpoint_bytes, crossings, uplink_bytes


class Bill(msgspec.Struct, frozen=True):
    """Holds the days and money that training takes with one system. ``cost`` is null without a price."""

    system: str
    days: float
    gpu_hours_lost: float
    cost: float | None


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the figures for planning a job: its duration, cost, spares and storage.

    days:         the job's duration without failures
    bills:        its duration and cost with failures, for fthsdp and each system that it is compared with
    spare_hosts:  the spare hosts needed so that a replica rarely waits for a repair
    paid_gpus:    the number of GPUs that are paid for, including those of spare hosts
    storage_tb:   the size of the checkpoints that are kept at a time
    building:     report text on what happens if a whole data-centre building fails
    crossings:    the number of the ring's links that cross between buildings
    ring:         report text on those links and their traffic; "" with one building
    """

    days: float
    bills: list[Bill]
    spare_hosts: int
    building: str
    paid_gpus: int
    storage_tb: float
    crossings: int
    ring: str


def plan(job: PlannedJob, systems: list[System]) -> Plan:
    """Estimate a job's spares and storage, and its duration and cost with each of ``systems``."""
    return Plan(
        days=job.plan.days,
        bills=[_bill(job, system) for system in systems],
        spare_hosts=spares_needed(job),
        building=_building(job),
        paid_gpus=_paid_gpus(job),
        storage_tb=_storage_tb(job),
        crossings=crossings(job).total(),
        ring=_ring(job),
    )


def _paid_gpus(job: PlannedJob) -> int:
    """Return how many GPUs are paid for. Those that no replica uses serve as spares before more are added."""
    used = job.layout.replicas * job.ranks_per_replica
    return max(job.cluster.gpus, used + spares_held(job) * job.cluster.gpus_per_host)


def _storage_tb(job: PlannedJob) -> float:
    kept = JobConfig().checkpoints_kept if job.runtime.checkpoint_every else 0
    return kept * checkpoint_bytes(job) / 1e12


def _bill(job: PlannedJob, system: System) -> Bill:
    """Return what ``system`` costs. The job's step includes a commit, which a synchronous job has not."""
    days = computing_days(job) / max(system.effective, 1e-6)
    gpu_hours = 24 * days * _paid_gpus(job)
    storage_cost = 24 * days / MONTH_HOURS * _storage_tb(job) * job.plan.storage_price
    price = job.plan.gpu_hour_price
    cost = None if price is None else gpu_hours * price + storage_cost
    trained = 24 * computing_days(job) * job.layout.replicas * job.ranks_per_replica
    return Bill(system.name, days, gpu_hours - trained, cost)


def _building(job: PlannedJob) -> str:
    if job.shape.buildings_used == 1:
        return "all replicas lie in one building: without it nothing trains until it is back"
    replicas = job.layout.replicas
    left = replicas - len(job.shape.replicas_of_building(0))  # no building has more
    if left < job.min_replicas:
        needs = f"layout.min_replicas asks for {job.min_replicas}"
        return f"{left} of {replicas} replicas are left, and {needs}: nothing trains until it is back"
    return f"{left} of {replicas} replicas train on, with {left / replicas:.0%} of the GPUs"


def _ring(job: PlannedJob) -> str:
    if not (count := crossings(job).total()):
        return ""
    sent = f"a building sends {uplink_bytes(job) / 1e9:,.1f} GB a step"
    return f"{count} of its {job.layout.replicas} links cross between buildings; {sent}"

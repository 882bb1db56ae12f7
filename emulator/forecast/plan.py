"""Planning figures: days, GPU-hours, cost, spare hosts, and sensitivity to worse assumptions.

They are derived from the cost of the emulated failures, without further emulation. A failure costs a stall of
all replicas and the downtime of one; both losses grow with the failure rate.
"""

import math
from collections.abc import Iterator, Mapping

import msgspec

from ftruntime.checkpoints.request_counts import admission_requests, restore_requests, save_requests
from ftruntime.protocol.config import JobConfig

from ._commit import computing_days
from .availability import maintenance_share, spares_held, spares_needed
from .compare import System
from .job import MONTH_HOURS, PlannedJob
from .seed import AWAY, stalled_share
from .sizes import checkpoint_bytes, crossings, sizes, uplink_bytes
from .spread import Spread


class Bill(msgspec.Struct, frozen=True):
    """Holds the days and money that training takes with one system. ``cost`` is null without a price."""

    system: str
    days: float
    gpu_hours_lost: float
    cost: float | None


class Worse(msgspec.Struct, frozen=True):
    """Holds the effective training time in the pessimistic scenario ``what``, such as twice as many failures.
    ``go`` says whether the job would still pass."""

    what: str
    effective: float
    low: float
    go: bool


class Requests(msgspec.Struct, frozen=True):
    """Counts the requests of all ranks to an object store: at the job's first start, which writes the initial
    state, and for one checkpoint. A single replica writes or reads for the job."""

    start: int
    save: int
    restore: int

    def __str__(self) -> str:
        return f"{self.start:,} at the start, {self.save:,} for a save, up to {self.restore:,} for a restore"


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the figures for planning a job: its duration, cost, spares and storage, and how they may vary.

    days:         the job's duration without failures
    bills:        its duration and cost with failures, for fthsdp and each system that it is compared with
    spare_hosts:  the spare hosts needed so that a replica rarely waits for a repair
    paid_gpus:    the number of GPUs that are paid for, including those of spare hosts
    storage_tb:   the size of the checkpoints that are kept at a time
    maintenance:  report text on what host maintenance costs
    building:     report text on what happens if a whole data-centre building fails
    crossings:    the number of the ring's links that cross between buildings
    ring:         report text on those links and their traffic; "" with one building
    requests:     what the job asks of an object store; null in the answers of earlier releases
    """

    days: float
    bills: list[Bill]
    spare_hosts: int
    worse: list[Worse]
    maintenance: str
    building: str
    paid_gpus: int = 0
    storage_tb: float = 0.0
    crossings: int = 0
    ring: str = ""
    requests: Requests | None = None


def plan(
    job: PlannedJob,
    effective: Spread,
    lost: Mapping[str, float],
    systems: list[System],
    *,
    go: bool = True,
    longest_stall_s: float = 0.0,
) -> Plan:
    """Estimate a job's duration, cost and spares from its ``effective`` training time and the time ``lost``.

    ``go`` says whether the job passed validation. If not, all pessimistic scenarios are marked as failing.
    """
    return Plan(
        days=job.plan.days,
        bills=[_bill(job, system) for system in systems],
        spare_hosts=spares_needed(job),
        worse=list(_worse(job, effective, lost, go, longest_stall_s)),
        maintenance=_maintenance(job),
        building=_building(job),
        paid_gpus=_paid_gpus(job),
        storage_tb=_storage_tb(job),
        crossings=crossings(job).total(),
        ring=_ring(job),
        requests=storage_requests(job),
    )


def storage_requests(job: PlannedJob) -> Requests:
    """Count the requests that ``job`` makes if its checkpoints are in an object store."""
    state, ranks, replicas = sizes(job).state, job.ranks_per_replica, job.layout.replicas
    save = ranks * save_requests(math.ceil(checkpoint_bytes(job) / ranks))
    start = save + replicas * ranks * admission_requests(replicas)
    return Requests(start, save, ranks * restore_requests(state))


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


def _worse(
    job: PlannedJob, effective: Spread, lost: Mapping[str, float], go: bool, longest_stall_s: float
) -> Iterator[Worse]:
    """Yield the effective training time in pessimistic scenarios, such as twice as many failures. Time lost
    to restarts and stalls is scaled in proportion to the failure rate and to their duration."""
    away = lost[AWAY]
    stalls = stalled_share(lost)
    unsure = effective.mean - effective.low
    for what, more, rate, stall_s in (
        ("as in the job file", 0.0, 1, longest_stall_s),
        ("twice as many failures", away + stalls, 2, longest_stall_s),
        ("restarts take twice as long", away, 1, longest_stall_s),
        ("stalls take twice as long", stalls, 1, 2 * longest_stall_s),
        ("all three", 3 * (away + stalls), 2, 2 * longest_stall_s),
    ):
        factor = (away + stalls + more) / (away + stalls) if away + stalls else 1.0
        mean = max(0.0, effective.mean - more)
        low = max(0.0, mean - factor * unsure)
        needed, spares = spares_needed(job, rate), job.layout.spare_hosts
        if job.shrinks and spares is not None:  # no more hosts may go unreplaced than in the emulated runs
            needed -= max(0, spares_needed(job) - spares)
        if spares is not None and spares < needed:
            yield Worse(f"{what} (only with {needed:,} spare hosts)", mean, low, False)
        elif stall_s > job.accept.longest_stall_seconds:
            yield Worse(f"{what} (with a stall of {stall_s:,.0f} s)", mean, low, False)
        else:
            yield Worse(what, mean, low, go and low >= job.accept.effective_training_time)


def _maintenance(job: PlannedJob) -> str:
    hours = job.plan.maintenance_hours
    if not hours:
        return "none is planned (plan.maintenance_hours)"
    share = f"{maintenance_share(job):.1%} of the time"
    return f"{hours:g} hours a month for every host take {share}; verdict, days and cost include it"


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

"""Planning figures: days, GPU-hours, cost, spare hosts, and sensitivity to worse assumptions.

They are derived from the cost of the emulated failures, without further emulation. A failure costs a stall of
all replicas and the downtime of one; both losses grow with the failure rate.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

import msgspec

from .capacity import gpu_memory, network, spares_needed
from .compare import System
from .emulated import away_seconds
from .job import GPUS_PER_HOST, Job, changed
from .seed import AWAY, SHRUNK
from .spread import Spread

MONTH_HOURS = 24 * 365 / 12
SIZES = 3  # numbers of replicas that are shown to each side of the job's own


class Bill(msgspec.Struct, frozen=True):
    """What a plan takes with one system. ``cost``: of all GPU-hours; null where no price is given."""

    system: str
    days: float
    gpu_hours_lost: float
    cost: float | None


class Worse(msgspec.Struct, frozen=True):
    """The training time under an assumption worse than the job file's; ``go``: it is still accepted."""

    what: str
    effective: float
    low: float
    go: bool


class Size(msgspec.Struct, frozen=True):
    """The same GPUs in another number of replicas. ``lost``: share of them that one failure takes away."""

    replicas: int
    gpus_each: int
    effective: float
    lost: float
    memory_gib: float
    fits: bool


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The planning figures.

    days:         of undisturbed training that the job needs; ``bills`` have the actual durations
    spare_hosts:  needed so that a replica rarely waits for a repair
    maintenance:  its cost, in a sentence; ``building``: the effect of losing one
    """

    days: float
    bills: list[Bill]
    spare_hosts: int
    worse: list[Worse]
    sizes: list[Size]
    maintenance: str
    building: str


def plan(job: Job, effective: Spread, lost: Mapping[str, float], systems: list[System]) -> Plan:
    """The plan for a job that trains ``effective`` of the time and loses ``lost`` to each cause."""
    return Plan(
        days=job.plan.days,
        bills=[_bill(job, system) for system in systems],
        spare_hosts=spares_needed(job),
        worse=list(_worse(job, effective, lost)),
        sizes=list(_sizes(job, lost)),
        maintenance=_maintenance(job),
        building=_building(job),
    )


def _bill(job: Job, system: System) -> Bill:
    gpus, share = job.cluster.gpus, max(system.effective, 1e-6)
    days = job.plan.days / share
    price = job.plan.gpu_hour_price
    cost = None if price is None else days * 24 * gpus * price
    return Bill(system.name, days, (days - job.plan.days) * 24 * gpus, cost)


def _worse(job: Job, effective: Spread, lost: Mapping[str, float]) -> Iterator[Worse]:
    """Each loss is in proportion to how often failures come, and to how long its part takes."""
    away, stalls = lost[AWAY], sum(lost.values()) - lost[AWAY] - lost.get(SHRUNK, 0.0)
    unsure = effective.mean - effective.low
    for what, more, rate in (
        ("as in the job file", 0.0, 1),
        ("twice as many failures", away + stalls, 2),
        ("restarts take twice as long", away, 1),
        ("stalls take twice as long", stalls, 1),
        ("all three", 3 * (away + stalls), 2),
    ):
        factor = (away + stalls + more) / (away + stalls) if away + stalls else 1.0
        mean = max(0.0, effective.mean - more)
        low = max(0.0, mean - factor * unsure)
        needed, spares = spares_needed(job, rate), job.layout.spare_hosts
        if job.shrinks and spares is not None:  # no more hosts may go unreplaced than in the emulated runs
            needed -= max(0, spares_needed(job) - spares)
        if spares is not None and spares < needed:
            yield Worse(f"{what} (only with {needed:,} spare hosts)", mean, low, False)
        else:
            yield Worse(what, mean, low, low >= job.accept.effective_training_time)


def _sizes(job: Job, lost: Mapping[str, float]) -> Iterator[Size]:
    """Other numbers of replicas, which divide the GPUs into whole hosts. More of them lose less at a failure,
    and each GPU holds more of the model."""
    gpus, own = job.layout.replicas * job.ranks_per_replica, job.layout.replicas
    hosts = max(1, gpus // GPUS_PER_HOST)
    fit = [number for number in range(2, 257) if hosts % number == 0 or number == own]
    place = fit.index(own) if own in fit else 0
    stalls = sum(lost.values()) - lost[AWAY]
    for replicas in fit[max(0, place - SIZES) : place + SIZES + 1]:
        other = changed(job, "layout.replicas", replicas) if replicas != own else job
        memory = gpu_memory(other)
        share = 1 - stalls - lost[AWAY] * own / replicas
        fits = memory.ok and network(other).ok
        yield Size(replicas, gpus // replicas, max(0.0, share), 1 / replicas, memory.used, fits)


def _maintenance(job: Job) -> str:
    hours, replicas = job.plan.maintenance_hours, job.layout.replicas
    if not hours:
        return "none is planned (plan.maintenance_hours)"
    away = (hours + away_seconds(job) / 3600) / MONTH_HOURS
    return (
        f"{hours:g} hours a month for every host, replica by replica: {away:.1%} of the time, while others "
        f"train on; a synchronous job stops for all hosts at once, or {replicas} times"
    )


def _building(job: Job) -> str:
    buildings = min(job.cluster.buildings, job.layout.replicas)
    if buildings == 1:
        return "all replicas lie in one building: without it nothing trains until it is back"
    replicas = job.layout.replicas
    left = replicas - math.ceil(replicas / buildings)
    if left < job.min_replicas:
        needs = f"layout.min_replicas asks for {job.min_replicas}"
        return f"{left} of {replicas} replicas are left, and {needs}: nothing trains until it is back"
    return f"{left} of {replicas} replicas train on, with {left / replicas:.0%} of the GPUs"

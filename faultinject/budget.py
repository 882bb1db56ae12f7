"""Decides whether a job can survive a schedule, by a conservative count of the replicas that are out at once.

A schedule within this budget leaves enough replicas healthy at every moment, so any failure under it is a
bug. The count may refuse a schedule that the job could survive.
"""

import math
from collections.abc import Iterable
from typing import NamedTuple

from . import vocabulary as v
from .shape import JobShape
from .vocabulary import AnyFault

RECOVERY_SECONDS = 900.0  # a cold restart at 98K ranks, the longest that is published
Span = tuple[float, float]  # the beginning and the end, in virtual seconds


class Outage(NamedTuple):
    """Names the replicas that may be out of the job during ``span``."""

    span: Span
    replicas: frozenset[int]


def fits_budget(faults: Iterable[AnyFault], shape: JobShape) -> bool:
    """Whether at least ``min_replicas`` replicas are sure to be healthy at every moment under ``faults``.

    A store that lost its head is rebuilt from the records of all replicas (design 3.2). So if the store loses
    data, no replica may be out during the rebuild, including one that has left for good.
    """
    faults = tuple(faults)
    outages = [_outage_of(fault, faults, shape) for fault in faults if _put_out(fault, shape)]
    donors = sum(isinstance(fault, v.DonorLost) for fault in faults)  # any replicas, which die at any time
    # The number out is largest at the beginning of some outage.
    most_out = max((len(_out_at(outage.span[0], outages)) for outage in outages), default=0)
    if most_out + donors > shape.replicas - shape.min_replicas:
        return False
    lossy = [fault for fault in faults if isinstance(fault, v.StoreEmpty | v.StoreRestoredOld)]
    losses = [_span(fault, RECOVERY_SECONDS) for fault in lossy]
    if losses and donors:
        return False
    return not any(overlap(loss, outage.span) for loss in losses for outage in outages)


def _outage_of(fault: AnyFault, faults: Iterable[AnyFault], shape: JobShape) -> Outage:
    """Return which replicas ``fault`` may take down, and for which period, including any restart delays among
    ``faults``."""
    replicas = _put_out(fault, shape)
    delays = [other for other in faults if isinstance(other, v.LauncherDelay | v.LauncherTwice)]
    late = sum(delay.seconds for delay in delays if delay.replica in replicas)
    return Outage(_span(fault, _length(fault) + late), replicas)


TRAINS_ON = (
    v.CorruptGradient
    | v.NanGradient
    | v.InfGradient
    | v.CorruptParameter
    | v.CorruptOptimizer
    | v.CheckpointDamaged
)


def _put_out(fault: AnyFault, shape: JobShape) -> frozenset[int]:
    if isinstance(fault, TRAINS_ON):
        return frozenset()
    target = fault.target()
    return _cut_off(target.value) if target.name == "groups" else target.replicas(shape)


def _cut_off(groups: tuple[v.Group, ...]) -> frozenset[int]:
    """Return the replicas that a partition cuts off: those outside the group that has the store, or outside
    the largest group if none has it."""
    core = max(groups, key=lambda group: ("store" in group, len(group)))
    apart = [party for group in groups if group is not core for party in group]
    return frozenset(party for party in apart if party != "store")


def _length(fault: AnyFault) -> float:
    if isinstance(fault, v.ReplicaLostForEver | v.ScaleDown):
        return math.inf
    if isinstance(fault, v.GpuBroken):  # a restart to shrink, and one to grow
        return fault.duration + 2 * RECOVERY_SECONDS
    if isinstance(fault, v.Zombie):
        return fault.delay + RECOVERY_SECONDS
    return float(getattr(fault, "duration", 0.0)) + RECOVERY_SECONDS


def _span(fault: AnyFault, length: float) -> Span:
    """Return the (begin, end) of a fault in seconds. One without a time may be in effect at any moment."""
    return (0.0, math.inf) if fault.at is None else (fault.at, fault.at + length)


def overlap(one: Span, other: Span) -> bool:
    return one[0] < other[1] and other[0] < one[1]


def _out_at(moment: float, outages: list[Outage]) -> frozenset[int]:
    return frozenset().union(*(each.replicas for each in outages if each.span[0] <= moment < each.span[1]))

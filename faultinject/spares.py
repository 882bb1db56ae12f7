"""Hosts that stand by: without one, a replica whose host broke waits until some host is repaired."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator

from .shape import JobShape
from .vocabulary import AnyFault, Crash, GpuBroken, LauncherDelay

# Causes after which a host is taken out. After the others its processes start again where they were.
BREAK_HOSTS = ("HBM3 memory", "PCIe device", "faulty GPU compute", "host maintenance")

Interruption = tuple[AnyFault, ...]


def with_repairs(interruptions: Iterable[Interruption], repair_seconds: float) -> Iterator[Interruption]:
    """The same interruptions, in which a cause that breaks hardware takes its GPUs out until their repair."""

    def lasting(f: AnyFault) -> AnyFault:
        if isinstance(f, Crash) and f.cause in BREAK_HOSTS and (f.rank or f.host):
            return GpuBroken(rank=f.rank, host=f.host, at=f.at, cause=f.cause, duration=repair_seconds)
        return f

    return (tuple(map(lasting, faults)) for faults in interruptions)


def broken_gpus(fault: GpuBroken, shape: JobShape) -> tuple[int, tuple[int, ...]]:
    """The replica that ``fault`` hits, and the numbers of the GPUs that break."""
    ranks = fault.target().ranks(shape)
    return ranks[0][0], fault.gpus or tuple(position for _, position in ranks)


def with_spares(
    interruptions: Iterable[Interruption], spares: int, repair_seconds: float
) -> Iterator[Interruption]:
    """The same interruptions, with a ``LauncherDelay`` for each replica that finds no spare host.

    spares: hosts that stand by at the start; each that is repaired stands by again
    """
    back = [0.0] * spares  # when each host that may be used next is there
    for faults in interruptions:
        broken = next((f for f in faults if isinstance(f, Crash) and f.cause in BREAK_HOSTS), None)
        if broken is None or broken.at is None:
            yield faults
            continue
        repaired = broken.at + repair_seconds
        there = heapq.heappushpop(back, repaired)
        replica = broken.target().replica
        if there <= broken.at or replica is None:
            yield faults
        else:
            wait = round(there - broken.at, 3)
            yield (LauncherDelay(replica=replica, seconds=wait, at=broken.at), *faults)

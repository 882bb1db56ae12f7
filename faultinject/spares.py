"""Rewrites a fault schedule so that after a hardware crash the GPU stays unusable until it is repaired."""

from collections.abc import Iterable, Iterator

from .shape import JobShape
from .vocabulary import AnyFault, Crash, GpuBroken

# Causes after which a host is taken out. After the others its processes start again where they were.
BREAK_HOSTS = ("HBM3 memory", "PCIe device", "faulty GPU compute", "host maintenance")

Interruption = tuple[AnyFault, ...]


def with_repairs(interruptions: Iterable[Interruption], repair_seconds: float) -> Iterator[Interruption]:
    """Yield ``interruptions``, with hardware crashes turned into GPUs that break for ``repair_seconds``."""

    def lasting(f: AnyFault) -> AnyFault:
        if isinstance(f, Crash) and f.cause in BREAK_HOSTS and (f.rank or f.host):
            return GpuBroken(rank=f.rank, host=f.host, at=f.at, cause=f.cause, duration=repair_seconds)
        return f

    return (tuple(map(lasting, faults)) for faults in interruptions)


def broken_gpus(fault: GpuBroken, shape: JobShape) -> tuple[int, tuple[int, ...]]:
    """The replica that ``fault`` hits, and the numbers of the GPUs that break."""
    ranks = fault.target().ranks(shape)
    return ranks[0][0], fault.gpus or tuple(position for _, position in ranks)

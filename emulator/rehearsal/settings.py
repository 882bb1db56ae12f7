"""What a rehearsal runs, and which of its ranks run the program."""

from __future__ import annotations

import os
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from faultinject import AnyFault, JobShape

from ..shortcuts.position_classes import Seating, classes, combined
from .faults import is_shared, victims

MAX_PROCESSES = 256


@dataclass(frozen=True)
class Rehearsal:
    """See ``fthsdp run --help``.

    replicas:    0 for a program without fault tolerance
    real_ranks:  those that run the program in each replica, ascending; the others are folded
    started_s:   on the monotonic clock; the ``at`` of a fault counts from it
    launcher_pid: of the process that starts ranks and store
    """

    command: tuple[str, ...]
    gpus: str
    memory_bytes: int | None
    compute_bytes: int
    order_seed: int | None
    replicas: int
    ranks: int
    real_ranks: tuple[int, ...]
    faults: tuple[AnyFault, ...]
    folder: Path
    slowdown: float | None = None
    started_s: float = 0.0
    launcher_pid: int = 0

    @property
    def shape(self) -> JobShape:
        return JobShape(replicas=self.replicas or 1, ranks_per_replica=self.ranks)

    @property
    def folded(self) -> bool:
        return len(self.real_ranks) < self.ranks

    def seating(self, fan_out: int) -> Seating:
        """The ranks that run the protocol: those that run the program or at which a fault begins, and one of
        each class of the others. The parent of each is among them."""
        return _seating(self, fan_out)

    @property
    def processes(self) -> int:
        return self.shape.replicas * len(self.real_ranks)

    @property
    def timeout_factor(self) -> float:
        """For the protocol's timeouts: ranks that share a core are not stragglers."""
        return self.slowdown or max(1.0, self.processes / len(os.sched_getaffinity(0)))


@lru_cache(1)
def _seating(rehearsal: Rehearsal, fan_out: int) -> Seating:
    shape, faults = rehearsal.shape, rehearsal.faults
    alone = {*rehearsal.real_ranks, *(p for fault in faults for p in victims(fault, shape).values())}
    cut_off = [fault.target().positions(shape) for fault in faults if is_shared(fault)]
    colours = [(p if p in alone else None, *(p in hit for hit in cut_off)) for p in range(rehearsal.ranks)]
    return Seating(classes(combined(rehearsal.ranks, colours), fan_out), fan_out)

"""Replays a failure log on a job: its failures are spread over the job's hosts and scaled to the job's size.

A host that failed again and again in the log does so in the job, and neighbours stay neighbours. A job that
is larger than the logged cluster suffers several copies of the log at once, each on hosts of its own. For a
smaller job the same failures come more slowly.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random

from .cause_names import cause_of
from .causes import uniform
from .errors import ScheduleError
from .records.read import Event, Found, read_record
from .shape import RANKS_PER_HOST, Host, JobShape, host_of
from .vocabulary import AnyFault, Crash, GpuBroken, Hang, LauncherDelay, LinkFlap

__all__ = [
    "Event",
    "Found",
    "gap_seconds",
    "period_seconds",
    "placed",
    "read_events",
    "read_record",
    "replayed",
]

MOST_COPIES = 1024
OF_ONE_GPU = ("HBM3 memory", "PCIe device", "faulty GPU compute")
BOOT_SECONDS = (150, 260)  # as for the cause "reboot" of the published table
FLAP_SECONDS = (0.5, 30)


def read_events(path: Path) -> tuple[Event, ...]:
    """Return the failures of a log in order of time.

    Raises ScheduleError, whose message begins with the path and the line, for anything wrong with it.
    """
    return read_record(path)[0]


def gap_seconds(events: Sequence[Event]) -> float:
    """Return the mean time between failures. Raises ScheduleError if the log is too short to tell."""
    span = events[-1].seconds
    if len(events) < 2 or not span:
        raise ScheduleError("a record needs two failures at different times, or it says nothing of how often")
    return span / (len(events) - 1)


def period_seconds(events: Sequence[Event], scale: float) -> float:
    """Return how long the whole log lasts for a job of ``scale`` times the logged cluster's size."""
    return (events[-1].seconds + gap_seconds(events)) * _copies(scale) / scale


def _copies(scale: float) -> int:
    return min(MOST_COPIES, max(1, round(scale)))


def placed(
    events: Sequence[Event], replicas: int, hosts_per_replica: int, *, seed: int, begin: float, scale: float
) -> Iterator[tuple[float, Host, Event]]:
    """Yield each failure with its seconds since ``begin`` and the job's host that it strikes, for ever."""
    rng = Random(f"faultinject/recorded/{seed}")
    copies = _copies(scale)
    period = period_seconds(events, scale)
    hosts = replicas * hosts_per_replica
    recorded = max(event.host for event in events) + 1
    begins = [begin + (period * rng.random() if copy else 0.0) for copy in range(copies)]
    places = [rng.random() for _ in range(copies)]
    turns = (_turns(events, copies / scale, period, begins[copy], copy) for copy in range(copies))
    for at, copy, event in heapq.merge(*turns):
        host = int(hosts / copies * (copy + (event.host + places[copy]) / recorded)) % hosts
        yield at, divmod(host, hosts_per_replica), event


def replayed(
    events: Sequence[Event],
    shape: JobShape,
    *,
    seed: int,
    begin: float = 0.0,
    scale: float = 1.0,
    gpus_per_host: int = RANKS_PER_HOST,
    repair_seconds: float | None = None,
) -> Iterator[tuple[AnyFault, ...]]:
    """Yield the log's failures as interruptions of a job, from ``begin`` seconds on and for ever.

    scale:           the size of the job, as a multiple of the size of the logged cluster
    repair_seconds:  if given, GPUs stay broken for their recorded repair time, or else for this long
    """
    rng = Random(f"faultinject/recorded/effects/{seed}")
    hosts = -(-shape.ranks_per_replica // gpus_per_host)
    for at, (replica, host), event in placed(
        events, shape.replicas, hosts, seed=seed, begin=begin, scale=scale
    ):
        gpus = range(shape.ranks_per_replica)[host * gpus_per_host : (host + 1) * gpus_per_host]
        out_seconds = 0.0 if repair_seconds is None else event.out_seconds(repair_seconds)
        yield _faults(event, at, replica, gpus, out_seconds, rng)


def _turns(
    events: Sequence[Event], slower: float, period: float, begin: float, copy: int
) -> Iterator[tuple[float, int, Event]]:
    """Yield (seconds since ``begin``, copy, event) for one copy of the log, for ever."""
    turn = math.floor(begin / period)
    first = bisect_left(events, (begin - turn * period) / slower, key=lambda event: event.seconds)
    while True:
        for number in range(first, len(events)):
            at = round(turn * period + events[number].seconds * slower - begin, 3)
            if at >= 0:
                yield at, copy, events[number]
        turn += 1
        first = 0


def _faults(
    event: Event, at: float, replica: int, gpus: range, out_seconds: float, rng: Random
) -> tuple[AnyFault, ...]:
    known = cause_of(event.cause)
    cause = known.name if known else event.cause
    rank = (replica, rng.choice(gpus))
    if out_seconds:
        broken = (rank[1],) if cause in OF_ONE_GPU else tuple(gpus)
        return (GpuBroken(rank=rank, gpus=broken, duration=out_seconds, at=at, cause=cause),)
    if event.effect == "flap":
        return (LinkFlap(rank=rank, duration=uniform(rng, *FLAP_SECONDS), at=at, cause=cause),)
    if event.effect in ("hang", "hang and repair"):
        return (Hang(rank=rank, variant="joins_and_stalls", at=at, cause=cause),)
    if event.effect == "restart" or cause in OF_ONE_GPU:
        return (Crash(rank=rank, at=at, cause=cause),)
    crash = Crash(host=host_of(rank), at=at, cause=cause)
    if event.effect == "reboot":
        return (LauncherDelay(replica=replica, seconds=uniform(rng, *BOOT_SECONDS), at=at), crash)
    return (crash,)

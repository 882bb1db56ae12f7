"""Goes through a whole failure log without the protocol, to find what a few emulated hours would miss.

It counts the hosts that are in repair at a time and the moments at which all replicas are down, and it picks
the worst bursts, which are then emulated. Drawn failures are surveyed too if they include power cuts.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import accumulate, islice, takewhile
from statistics import fmean
from typing import NamedTuple

import msgspec

from emulator.forecast.recorded import BOOT_SECONDS, period_seconds, placed, window_seconds
from emulator.forecast.records.read import Event
from faultinject.vocabulary import Crash, Hang

from .emulated import away_seconds, drawn_faults
from .job import PlannedJob
from .record import scale_of

WORST_BURSTS = 3
# A survey ends after this many failures, or after as many as the log has. Each copy of a log begins at
# another place, so that a survey which ends early still sees all parts of it.
MOST_FAILURES = 200_000


class Burst(msgspec.Struct, frozen=True):
    """Describes a burst of failures, from second ``begin`` to ``end``, that had ``replicas`` down at once."""

    replicas: int
    begin: float
    end: float


class Survey(msgspec.Struct, frozen=True, kw_only=True):
    """Summarises the job's failures over a period of ``seconds``. If the logged cluster is larger than the
    job, the counts assume that the job runs on the worst part of that cluster.

    outages:  how often all replicas were down at once, so that the job went back to a checkpoint
    worst:    the bursts that took most replicas down, the most sudden first
    down_shares: the share of the time in which 0, 1, 2 and more replicas were down
    """

    seconds: float = 0.0
    most_hosts_out: int = 0
    mean_hosts_out: float = 0.0
    outages: int = 0
    worst: tuple[Burst, ...] = ()
    down_shares: tuple[float, ...] = ()


class _Down(NamedTuple):
    """At second ``at`` a replica goes down for ``seconds``, and its ``host`` is out for ``out_seconds``."""

    at: float
    replica: int
    seconds: float
    host: tuple[int, int] = (0, 0)  # Its number in the replica and in the log.
    out_seconds: float = 0.0


def survey(job: PlannedJob) -> Survey:
    """Summarise the outages and repairs in the job's failure log.

    A job without a log is surveyed only if it has power cuts (``failures.bursts``). Failures are then drawn
    for all of its planned days. Otherwise the survey is empty.
    """
    if job.recorded:
        hosts = -(-job.ranks_per_replica // job.cluster.gpus_per_host)
        times = (away_seconds(job), 3600 * job.failures.repair_hours)
        return _of_log(job.recorded, (job.layout.replicas, hosts), scale_of(job), *times)
    if job.failures.bursts:
        return _surveyed(_drawn(job), job.layout.replicas, 86_400 * job.plan.days, MOST_FAILURES)
    return Survey()


@lru_cache(maxsize=8)
def _of_log(
    events: tuple[Event, ...], size: tuple[int, int], scale: float, away_s: float, repair_s: float
) -> Survey:
    # Only a log with more hosts than its cluster, such as one without names, gives a job's host several.
    crowded = (max(event.host for event in events) + 1) * scale > size[0] * size[1]

    def downs() -> Iterator[_Down]:
        for at, (replica, host), event in placed(events, *size, seed=0, begin=0.0, scale=scale):
            if event.effect != "flap":
                boot_s = fmean(BOOT_SECONDS) if event.effect == "reboot" else 0.0
                which = (host, event.host if crowded else 0)
                yield _Down(at, replica, away_s + boot_s, which, event.out_seconds(repair_s))

    part_s = window_seconds(events, scale)
    if all(event.effect == "flap" for event in events):
        return Survey(seconds=part_s)
    # A failure may be in two windows that overlap, and in that of the hot spot.
    most = max(MOST_FAILURES, len(events)) * (3 if scale < 1 else 1)
    return _surveyed(downs(), size[0], period_seconds(events, scale), most, part_s)


def _drawn(job: PlannedJob) -> Iterator[_Down]:
    shape = job.shape
    away_s = away_seconds(job)
    for faults in drawn_faults(job, 0):
        for fault in faults:
            if isinstance(fault, Crash | Hang):
                replica = fault.target().replica
                hit = sorted(fault.target().replicas(shape)) if replica is None else [replica]
                yield from (_Down(fault.at or 0.0, each, away_s) for each in hit)


def _surveyed(
    downs: Iterable[_Down], replicas: int, seconds: float, most: int, part_s: float = math.inf
) -> Survey:
    """Summarise the outages and repairs that the failures ``downs`` cause within the first ``seconds``.

    At most ``most`` failures are read. For a logged cluster that is larger than the job, ``downs`` has one
    period of ``part_s`` seconds for each subset of the cluster's hosts. The number of outages is then that of
    the worst period.
    """
    found = list(islice(takewhile(lambda down: down.at < seconds, downs), most))
    if len(found) == most:
        seconds = max(found[-1].at, 1.0)
    bursts = list(_bursts(found))
    most_out, host_seconds = _hosts_out(found)
    bursts.sort(key=lambda burst: (-burst.replicas, burst.end - burst.begin))
    worst: list[Burst] = []
    for burst in bursts:
        if burst.replicas < min(2, replicas) or len(worst) == WORST_BURSTS:
            break
        if all(burst.end < other.begin or other.end < burst.begin for other in worst):
            worst.append(burst)
    # A failure at the very start of a part may have been rounded to the millisecond before it.
    outages = Counter((burst.end + 0.001) // part_s for burst in bursts if burst.replicas == replicas)
    return Survey(
        seconds=min(seconds, part_s),
        most_hosts_out=most_out,
        mean_hosts_out=host_seconds / seconds,
        outages=max(outages.values(), default=0),
        worst=tuple(worst),
        down_shares=_down_shares(found, seconds),
    )


def _down_shares(downs: Iterable[_Down], seconds: float) -> tuple[float, ...]:
    back_at: dict[int, float] = {}
    changes = [(seconds, 0)]
    for down in downs:
        if down.at >= back_at.get(down.replica, 0.0):
            back_at[down.replica] = down.at + down.seconds
            changes += [(down.at, 1), (min(seconds, down.at + down.seconds), -1)]
    shares = [0.0] * (len(back_at) + 1)
    count, since = 0, 0.0
    for at, change in sorted(changes):
        shares[count] += (at - since) / seconds
        count, since = count + change, at
    return tuple(shares)


def _bursts(downs: Iterable[_Down]) -> Iterator[Burst]:
    """Each time a failure takes another replica down, yield a ``Burst`` of the replicas that are down."""
    down_since: dict[int, tuple[float, float]] = {}  # For each replica: when it failed, and when it is back.
    for down in downs:
        down_since = {replica: span for replica, span in down_since.items() if span[1] > down.at}
        is_new = down.replica not in down_since
        since, back = down_since.get(down.replica, (down.at, 0.0))
        down_since[down.replica] = (since, max(back, down.at + down.seconds))
        if is_new:
            yield Burst(len(down_since), min(since for since, _ in down_since.values()), down.at)


def _hosts_out(downs: Iterable[_Down]) -> tuple[int, float]:
    """Return the largest number of hosts in repair at once, and the total host-seconds of repair.

    Two kinds of failure need no further spare. One is that of a logged host which is already in repair. The
    other hits a place in the job that is still vacant after the failure of another logged host.
    """
    back_at: dict[tuple[int, tuple[int, int]], float] = {}
    empty_until: dict[tuple[int, int], tuple[float, int]] = {}  # with the logged host that has left it
    changes: list[tuple[float, int]] = []
    seconds = 0.0
    for down in downs:
        place, logged = down.host
        until, left_by = empty_until.get((down.replica, place), (0.0, logged))
        if not down.out_seconds or (down.at < until and left_by != logged):
            continue
        empty_until[down.replica, place] = (down.at + down.seconds, logged)
        begin = max(down.at, back_at.get((down.replica, down.host), 0.0))
        end = down.at + down.out_seconds
        if end > begin:
            back_at[down.replica, down.host] = end
            changes += [(begin, 1), (end, -1)]
            seconds += end - begin
    return max(accumulate(change for _, change in sorted(changes)), default=0), seconds

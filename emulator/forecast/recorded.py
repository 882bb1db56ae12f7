"""Replays a real cluster's failure log on an emulated job, by mapping the job's hosts onto the cluster's.

A host that failed again and again in the log does so in the job, and neighbours stay neighbours.

A job that is smaller than the cluster is mapped to a *window*, a contiguous range of the cluster's hosts.
Each time the log begins again, the window moves on, so that every failure is replayed. If some range of hosts
has more failures than chance explains, one extra window covers that range.

A job that is larger than the cluster gets several copies of the log at once. Each copy hits different hosts
of the job, and starts at a different time in the log. An outage of the whole site strikes all copies
together.
"""

import heapq
import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import lru_cache
from random import Random
from typing import NamedTuple

from faultinject.causes import uniform
from faultinject.errors import ScheduleError
from faultinject.shape import RANKS_PER_HOST, Host, JobShape, host_of
from faultinject.vocabulary import AnyFault, Crash, GpuBroken, Hang, LauncherDelay, LinkFlap

from .cause_names import cause_of
from .records.read import SAME_FAILURE_SECONDS, Event

MOST_COPIES = 1024
OF_ONE_GPU = ("HBM3 memory", "PCIe device", "faulty GPU compute")
BOOT_SECONDS = (150, 260)  # as for the cause "reboot" of the published table
FLAP_SECONDS = (0.5, 30)
FEWEST_OF_AN_OUTAGE = 4  # In a tiny cluster, fewer hosts fail together by chance.
ROUNDING = 1e-9  # keeps a host at the edge of a window on the side where exact arithmetic puts it
# Of hundreds of windows with equally reliable hosts, hardly one exceeds the mean by more.
CHANCE_DEVIATIONS = 4


class HotSpot(NamedTuple):
    """Describes the range of hosts with most failures. ``start`` is its offset, as a share of the cluster."""

    start: float
    failures: int


class _Strike(NamedTuple):
    """Holds a logged failure to replay. ``place`` is its host's relative position, from 0 to 1, in the range
    of the cluster's hosts that the job occupies."""

    seconds: float
    place: float
    event: Event


def gap_seconds(events: Sequence[Event]) -> float:
    """Return the mean time between failures. Raises ScheduleError if the log is too short to tell."""
    span = events[-1].seconds
    if len(events) < 2 or not span:
        raise ScheduleError("a record needs two failures at different times, or it says nothing of how often")
    return span / (len(events) - 1)


def period_seconds(events: Sequence[Event], scale: float) -> float:
    """Return the seconds until every logged failure has hit the job. ``scale`` is the job's size, as a
    multiple of the logged cluster's size."""
    return window_seconds(events, scale) * len(_window_starts(events, min(1.0, scale)))


def window_seconds(events: Sequence[Event], scale: float) -> float:
    """Return the seconds that one replay of the log takes, after which the job moves to other hosts."""
    return _log_seconds(events) / _speed(scale)


@lru_cache(maxsize=8)
def hot_spot(events: tuple[Event, ...], width: float) -> HotSpot | None:
    """Return the contiguous range of hosts with most failures, or None if chance explains their number.
    ``width`` is the range's size, as a fraction of the cluster."""
    hosts = sorted(event.host for event in events)
    logged = hosts[-1] + 1
    reach = width * logged * (1 - ROUNDING)
    failures = {
        host: bisect_left(hosts, host + reach) - bisect_left(hosts, host) for host in sorted({*hosts})
    }
    first = max(failures, key=failures.__getitem__)
    mean = width * len(events)
    # The 1 allows for the long tail that counts have when their mean is small.
    if failures[first] <= mean + CHANCE_DEVIATIONS * (math.sqrt(mean) + 1):
        return None
    return HotSpot(first / logged, failures[first])


def strike_seconds(events: Sequence[Event], scale: float) -> list[float]:
    """Return the times in seconds at which failures hit the job during one complete replay of the log.
    ``scale`` is the job's size, as a multiple of the logged cluster's."""
    return [strike.seconds / _speed(scale) for strike in _in_windows(events, min(1.0, scale))]


def _log_seconds(events: Sequence[Event]) -> float:
    return events[-1].seconds + gap_seconds(events)


def _speed(scale: float) -> float:
    """Return the factor by which the failure log is sped up, which is usually 1.

    A job that is larger than the logged cluster replays several copies of the log at once. If it would need
    more than ``MOST_COPIES`` copies, that many are replayed faster instead.
    """
    return max(1.0, scale / MOST_COPIES)


def _window_starts(events: Sequence[Event], width: float) -> list[float]:
    """Cover the cluster with contiguous ranges of hosts, and return where each begins. The starts and the
    size ``width`` are fractions of the cluster. Ranges overlap unless ``width`` divides it evenly."""
    count = math.ceil(1 / width - ROUNDING)
    starts = [window / count for window in range(count)]
    if count > 1 and (hot := hot_spot(tuple(events), width)):
        starts.append(hot.start)
    return starts


def _in_windows(events: Sequence[Event], width: float) -> list[_Strike]:
    """Split the cluster into contiguous ranges of hosts, and return one timeline of failures: all that were
    logged in the first range, then all in the second, and so on.

    ``width`` is a range's size, as a fraction of the cluster. The last ranges wrap around to the first host.
    """
    logged = max(event.host for event in events) + 1
    log_s = _log_seconds(events)
    numbers = sorted(range(len(events)), key=lambda number: events[number].host)
    places = [events[number].host / logged + ROUNDING * width for number in numbers]
    places += [1 + place for place in places]
    strikes = []
    for window, start in enumerate(_window_starts(events, width)):
        inside = range(bisect_left(places, start), bisect_left(places, start + width))
        for number, place in sorted((numbers[at % len(events)], places[at]) for at in inside):
            event = events[number]
            strikes.append(_Strike(window * log_s + event.seconds, (place - start) / width, event))
    return strikes


def _site_wide(events: Sequence[Event], cluster_hosts: float) -> set[Event]:
    """Return the failures that strike more than half of the cluster's hosts within minutes."""
    found: set[Event] = set()
    recent = Counter[int]()  # the hosts of the events from number ``oldest`` on
    oldest = 0
    unmarked = 0
    for number, event in enumerate(events):
        recent[event.host] += 1
        while event.seconds - events[oldest].seconds > SAME_FAILURE_SECONDS:
            host = events[oldest].host
            recent[host] -= 1
            if not recent[host]:
                del recent[host]
            oldest += 1
        if len(recent) > cluster_hosts / 2 and len(recent) >= FEWEST_OF_AN_OUTAGE:
            found.update(events[max(oldest, unmarked) : number + 1])
            unmarked = number + 1
    return found


def placed(
    events: Sequence[Event], replicas: int, hosts_per_replica: int, *, seed: int, begin: float, scale: float
) -> Iterator[tuple[float, Host, Event]]:
    """Replay the log for ever, and yield (seconds since ``begin``, the job's failing host, the failure)."""
    rng = Random(f"faultinject/recorded/{seed}")
    hosts = replicas * hosts_per_replica
    logged = max(event.host for event in events) + 1
    speed = _speed(scale)
    size = scale / speed
    # Whole copies of the cluster, and a window of it for the rest of the job.
    widths = [min(1.0, size - copy) for copy in range(math.ceil(size * (1 - ROUNDING)))]
    site_wide = _site_wide(events, hosts / scale) if len(widths) > 1 else set()
    strikes = {width: _in_windows(events, width) for width in set(widths)}
    local = {width: [one for one in every if one.event not in site_wide] for width, every in strikes.items()}
    shared = {width: [one for one in every if one.event in site_wide] for width, every in strikes.items()}
    turns = []
    for copy, width in enumerate(widths):
        period = _log_seconds(events) * len(_window_starts(events, width))
        shift = period * rng.random() if copy else 0.0
        turns.append(_turns(local[width], period, begin * speed + shift, copy))
        turns.append(_turns(shared[width], period, begin * speed, copy))
    # A log that names few hosts leaves room between them, and the seed decides where in it they stand.
    room = [rng.random() / logged / width for width in widths]
    for at, copy, strike in heapq.merge(*turns, key=lambda turn: turn[:2]):
        place = copy + (strike.place + room[copy]) % 1 * widths[copy]
        host = int(hosts * place / size) % hosts
        yield round(at / speed, 3), divmod(host, hosts_per_replica), strike.event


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
    failures = placed(events, shape.replicas, hosts, seed=seed, begin=begin, scale=scale)
    for at, (replica, host), event in failures:
        gpus = range(shape.ranks_per_replica)[host * gpus_per_host : (host + 1) * gpus_per_host]
        out_seconds = 0.0 if repair_seconds is None else event.out_seconds(repair_seconds)
        yield _faults(event, at, replica, gpus, out_seconds, rng)


def _turns(
    strikes: Sequence[_Strike], period: float, begin: float, copy: int
) -> Iterator[tuple[float, int, _Strike]]:
    """Repeat the failures in ``strikes`` every ``period`` seconds for ever. Yield (seconds since ``begin``,
    ``copy``, failure), where ``copy`` identifies one of several concurrent replays of the log."""
    turn = math.floor(begin / period)
    first = bisect_left(strikes, begin - turn * period, key=lambda strike: strike.seconds)
    while strikes:
        for number in range(first, len(strikes)):
            at = round(turn * period + strikes[number].seconds - begin, 3)
            if at >= 0:
                yield at, copy, strikes[number]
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

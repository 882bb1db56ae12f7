"""What interrupts a large job, how often, and what each cause does to a rank.

The percentages are those of 678 interruptions of a job of 32K H100 GPUs (second-hand notes on arXiv
2602.00277; eleven causes, 100 % together). The effect of each cause is this project's assumption, explained
beside its row: the source counts causes and does not say what the processes saw.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from random import Random
from typing import NamedTuple, TypeAlias

from . import vocabulary as v
from .shape import Rank, host_of
from .vocabulary import AnyFault, Fault

# Makes the faults of one interruption: (random numbers, victim, onset in seconds, name of the cause).
Maker: TypeAlias = Callable[[Random, Rank, float, str], tuple[AnyFault, ...]]


class Cause(NamedTuple):
    """A cause of failures: its ``percent`` of all interruptions, and each of its effects with its percent."""

    name: str
    percent: float
    outcomes: Mapping[Maker, float]


def uniform(rng: Random, low: float, high: float) -> float:
    """Draw a uniform number, rounded to three decimals so that it is readable and equal on every machine."""
    return round(rng.uniform(low, high), 3)


def pick(rng: Random, rows: tuple[Cause, ...]) -> Cause:
    """Draw one of the causes in ``rows``, weighted by their percentages, which need not add up to 100."""
    return rng.choices(rows, weights=[row.percent for row in rows])[0]


def strike(cause: Cause, rng: Random, rank: Rank, at: float) -> tuple[AnyFault, ...]:
    """Draw the faults of one interruption by ``cause``. Exactly one of them carries the cause's name."""
    (make,) = rng.choices(list(cause.outcomes), weights=list(cause.outcomes.values()))
    return make(rng, rank, at, cause.name)


def causes_seen(faults: Iterable[Fault]) -> dict[str, int]:
    """Count the interruptions among ``faults`` for every cause in ``CAUSES``, in the table's order."""
    seen = Counter(fault.cause for fault in faults)
    return {cause.name: seen[cause.name] for cause in CAUSES}


def _at_rank(kind: Callable[..., AnyFault], **fields: str | tuple[float, float]) -> Maker:
    """Return a maker of one fault of ``kind`` at the victim. A field that is a range is drawn from it."""

    def make(rng: Random, rank: Rank, at: float, cause: str) -> tuple[AnyFault, ...]:
        drawn = {
            name: each if isinstance(each, str) else uniform(rng, *each) for name, each in fields.items()
        }
        return (kind(rank=rank, at=at, cause=cause, **drawn),)

    return make


def _crash_host(rng: Random, rank: Rank, at: float, cause: str) -> tuple[AnyFault, ...]:
    return (v.Crash(host=host_of(rank), at=at, cause=cause),)


def _crash_host_and_boot(rng: Random, rank: Rank, at: float, cause: str) -> tuple[AnyFault, ...]:
    # A booted host allocates cold, 3-5 min, where a warm one takes 20-40 s (see restart.py).
    # The delay comes first so that it is in place when the crash makes the launcher act.
    delay = v.LauncherDelay(replica=rank[0], seconds=uniform(rng, 150, 260), at=at)
    return (delay, v.Crash(host=host_of(rank), at=at, cause=cause))


_crash_rank = _at_rank(v.Crash)
_stall = _at_rank(v.Hang, variant="joins_and_stalls")
_never_join = _at_rank(v.Hang, variant="never_joins")
_flap = _at_rank(v.LinkFlap, duration=(0.5, 30))
_slow_link = _at_rank(v.Slow, part="link", factor=(1.5, 5), duration=(30, 300))
_slow_compute = _at_rank(v.Slow, part="compute", factor=(1.2, 3), duration=(30, 300))
_pause = _at_rank(v.Pause, duration=(1, 120))

CAUSES: tuple[Cause, ...] = (
    # An uncorrectable memory error ends the CUDA context: local fatal, the process dies.
    Cause("HBM3 memory", 22.9, {_crash_rank: 100}),
    # The GPU or NIC falls off the bus: every call fails, and the process dies.
    Cause("PCIe device", 18.0, {_crash_rank: 100}),
    # Nobody saw an error: a rank stopped in the middle of a collective, or never came to it.
    Cause("NCCL time-out", 9.0, {_stall: 80, _never_join: 20}),
    # Mostly found by the device itself, which then raises; otherwise the numbers are plainly wrong.
    Cause("faulty GPU compute", 7.4, {_crash_rank: 80, _at_rank(v.NanGradient): 20}),
    # An exception or a segmentation fault ends one process.
    Cause("software", 7.1, {_crash_rank: 100}),
    # Unexplained: read as what leaves no error behind, a process that stands still or limps for a while.
    Cause("other", 7.2, {_pause: 50, _slow_compute: 50}),
    # The host is taken away with its 8 GPUs. The notice that may precede it is not made use of.
    Cause("host maintenance", 6.2, {_crash_host: 100}),
    # A kernel panic ends every process of the host.
    Cause("kernel", 5.8, {_crash_host: 100}),
    # The host ends and boots, so that its replica comes back later than after a crash.
    Cause("reboot", 5.6, {_crash_host_and_boot: 100}),
    # A wrong bit in a result, and no error: the one cause that only a checker can see.
    Cause("silent data corruption", 5.5, {_at_rank(v.CorruptGradient): 100}),
    # A link flaps, or loses bandwidth for minutes; the processes at its ends are well.
    Cause("network", 5.3, {_flap: 70, _slow_link: 30}),
)

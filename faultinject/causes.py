"""What interrupts a large job, how often, and what each cause does to a rank.

The percentages are those of 678 interruptions of a job of 32K H100 GPUs (second-hand notes on arXiv
2602.00277; eleven causes, 100 % together). The effect of each cause is this project's assumption, explained
beside its row: the source counts causes and does not say what the processes saw.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random
from typing import TypeAlias

from .shape import Rank, host_of
from .vocabulary import (
    AnyFault,
    CorruptGradient,
    Crash,
    Fault,
    Hang,
    LauncherDelay,
    LinkFlap,
    NanGradient,
    Pause,
    Slow,
)

# Makes the faults of one interruption: (random numbers, victim, onset in seconds, name of the cause).
Maker: TypeAlias = Callable[[Random, Rank, float, str], tuple[AnyFault, ...]]


@dataclass(frozen=True, slots=True)
class CauseOutcome:
    """Describes one possible effect of a cause: ``make`` builds its faults, in ``percent`` of the cases."""

    percent: float
    make: Maker


@dataclass(frozen=True, slots=True)
class Cause:
    """Describes a cause of failures: its ``percent`` of all interruptions, its effects, and our reasoning."""

    name: str
    percent: float
    outcomes: tuple[CauseOutcome, ...]
    why: str


def uniform(rng: Random, low: float, high: float) -> float:
    """Draw a uniform number, rounded to three decimals so that it is readable and equal on every machine."""
    return round(rng.uniform(low, high), 3)


def pick(rng: Random, rows: tuple[Cause, ...]) -> Cause:
    """Draw one of the causes in ``rows``, weighted by their percentages, which need not add up to 100."""
    return rng.choices(rows, weights=[row.percent for row in rows])[0]


def strike(cause: Cause, rng: Random, rank: Rank, at: float) -> tuple[AnyFault, ...]:
    """Draw the faults of one interruption by ``cause``. Exactly one of them carries the cause's name."""
    outcome = rng.choices(cause.outcomes, weights=[each.percent for each in cause.outcomes])[0]
    return outcome.make(rng, rank, at, cause.name)


def causes_seen(faults: Iterable[Fault]) -> dict[str, int]:
    """Count the interruptions among ``faults`` for every cause in ``CAUSES``, in the table's order."""
    seen = {cause.name: 0 for cause in CAUSES}
    for fault in faults:
        if fault.cause in seen:
            seen[fault.cause] += 1
    return seen


def _crash_rank(rng: Random, rank: Rank, at: float, cause: str) -> tuple[AnyFault, ...]:
    return (Crash(rank=rank, at=at, cause=cause),)


def _crash_host(rng: Random, rank: Rank, at: float, cause: str) -> tuple[AnyFault, ...]:
    return (Crash(host=host_of(rank), at=at, cause=cause),)


def _crash_host_and_boot(rng: Random, rank: Rank, at: float, cause: str) -> tuple[AnyFault, ...]:
    # A booted host allocates cold, 3-5 min, where a warm one takes 20-40 s (see restart.py).
    # The delay comes first so that it is in place when the crash makes the launcher act.
    delay = LauncherDelay(replica=rank[0], seconds=uniform(rng, 150, 260), at=at)
    return (delay, Crash(host=host_of(rank), at=at, cause=cause))


def _stall(rng: Random, rank: Rank, at: float, cause: str) -> tuple[AnyFault, ...]:
    return (Hang(rank=rank, variant="joins_and_stalls", at=at, cause=cause),)


def _never_join(rng: Random, rank: Rank, at: float, cause: str) -> tuple[AnyFault, ...]:
    return (Hang(rank=rank, variant="never_joins", at=at, cause=cause),)


def _corrupt(rng: Random, rank: Rank, at: float, cause: str) -> tuple[AnyFault, ...]:
    return (CorruptGradient(rank=rank, at=at, cause=cause),)


def _nan(rng: Random, rank: Rank, at: float, cause: str) -> tuple[AnyFault, ...]:
    return (NanGradient(rank=rank, at=at, cause=cause),)


def _flap(rng: Random, rank: Rank, at: float, cause: str) -> tuple[AnyFault, ...]:
    return (LinkFlap(rank=rank, duration=uniform(rng, 0.5, 30), at=at, cause=cause),)


def _slow_link(rng: Random, rank: Rank, at: float, cause: str) -> tuple[AnyFault, ...]:
    factor, duration = uniform(rng, 1.5, 5), uniform(rng, 30, 300)
    return (Slow(rank=rank, part="link", factor=factor, duration=duration, at=at, cause=cause),)


def _slow_compute(rng: Random, rank: Rank, at: float, cause: str) -> tuple[AnyFault, ...]:
    factor, duration = uniform(rng, 1.2, 3), uniform(rng, 30, 300)
    return (Slow(rank=rank, part="compute", factor=factor, duration=duration, at=at, cause=cause),)


def _pause(rng: Random, rank: Rank, at: float, cause: str) -> tuple[AnyFault, ...]:
    return (Pause(rank=rank, duration=uniform(rng, 1, 120), at=at, cause=cause),)


CAUSES: tuple[Cause, ...] = (
    Cause(
        "HBM3 memory",
        22.9,
        (CauseOutcome(100, _crash_rank),),
        "An uncorrectable memory error ends the CUDA context: local fatal, the process dies.",
    ),
    Cause(
        "PCIe device",
        18.0,
        (CauseOutcome(100, _crash_rank),),
        "The GPU or NIC falls off the bus: every call fails, and the process dies.",
    ),
    Cause(
        "NCCL time-out",
        9.0,
        (CauseOutcome(80, _stall), CauseOutcome(20, _never_join)),
        "Nobody saw an error: a rank stopped in the middle of a collective, or never came to it.",
    ),
    Cause(
        "faulty GPU compute",
        7.4,
        (CauseOutcome(80, _crash_rank), CauseOutcome(20, _nan)),
        "Mostly found by the device itself, which then raises; otherwise the numbers are plainly wrong.",
    ),
    Cause(
        "software",
        7.1,
        (CauseOutcome(100, _crash_rank),),
        "An exception or a segmentation fault ends one process.",
    ),
    Cause(
        "other",
        7.2,
        (CauseOutcome(50, _pause), CauseOutcome(50, _slow_compute)),
        "Unexplained: read as what leaves no error behind, a process that stands still or limps for a while.",
    ),
    Cause(
        "host maintenance",
        6.2,
        (CauseOutcome(100, _crash_host),),
        "The host is taken away with its 8 GPUs. The notice that may precede it is not made use of.",
    ),
    Cause(
        "kernel",
        5.8,
        (CauseOutcome(100, _crash_host),),
        "A kernel panic ends every process of the host.",
    ),
    Cause(
        "reboot",
        5.6,
        (CauseOutcome(100, _crash_host_and_boot),),
        "The host ends and boots, so that its replica comes back later than after a crash.",
    ),
    Cause(
        "silent data corruption",
        5.5,
        (CauseOutcome(100, _corrupt),),
        "A wrong bit in a result, and no error: the one cause that only a checker can see.",
    ),
    Cause(
        "network",
        5.3,
        (CauseOutcome(70, _flap), CauseOutcome(30, _slow_link)),
        "A link flaps, or loses bandwidth for minutes; the processes at its ends are well.",
    ),
)

"""Compares the job with synchronous training and with published FT-HSDP, at the same failure rate.

The two baselines use the published cost of each failure, and fthsdp uses the time lost in its emulation.
Wherever fthsdp stalls for less time, the comparison names a test that demonstrates this.
"""

from collections.abc import Sequence

import msgspec

from ._commit import commit_share
from .data_and_pauses import mean_seek
from .emulated import away_seconds, fatal_share, mtbf_seconds
from .job import PlannedJob
from .recovery import CHECKPOINT_S, STALL_S, published_share, synchronous_share
from .seed import SeedResult
from .sizes import storage_seconds

SYNCHRONOUS, IN_MEMORY = "synchronous", "synchronous, checkpoints in memory"
PUBLISHED, LIMIT = "FT-HSDP as published", "if nobody had to wait"
OURS = "this runtime"


class System(msgspec.Struct, frozen=True):
    """Divides one system's time into training, stalls of all replicas, absent replicas and the ``commit`` of
    each step, which add up to 1. ``source`` says where the assumed cost of a failure comes from."""

    name: str
    effective: float
    stalled: float
    away: float
    source: str = ""
    commit: float = 0.0


class Part(msgspec.Struct, frozen=True):
    """Holds the duration of one phase of the stall after a failure, as published for FT-HSDP and as emulated
    for fthsdp. ``test`` names the test that shows why fthsdp needs less time."""

    name: str
    published: float
    ours: float
    how: str
    test: str


# Published parts of ``STALL_S``. The last is for two bugs, of about 45 s each.
COLLECTIVE_TIMEOUT_S, STEP_AGAIN_S, BUGS_S = 60.0, 20.0, 90.0
SAVINGS = "tests/emulator/forecast/test_savings.py"

# What the stall of the published system is made of, this runtime's phases (emulator/virtual/README.md), why
# they are shorter, and the test that shows it on the real protocol.
_PARTS = (
    ("notice the failure", COLLECTIVE_TIMEOUT_S, ("detect",),
     "a lost connection says who is gone; only a hang takes time-outs",
     f"{SAVINGS}:test_a_crash_is_noticed_at_once"),
    ("make a new group", STALL_S - COLLECTIVE_TIMEOUT_S - STEP_AGAIN_S - BUGS_S, ("reconfigure",),
     "one write to the store names the new ring, whose connections are there already",
     f"{SAVINGS}:test_a_new_ring_takes_one_write"),
    ("train the step again", STEP_AGAIN_S, ("retry",),
     "the gradients that are there are summed again without the lost replica",
     f"{SAVINGS}:test_the_step_is_tried_again_without_computing"),
    ("two bugs, about 45 s each", BUGS_S, (), "of the published system, which aims at 90 s without them", ""),
    ("take the replica back", 0.0, ("join",),
     "it fetches, catches up and warms up beside the others (published: about 100 s, beyond its 80 %)",
     f"{SAVINGS}:test_a_replica_comes_back_without_a_stall"),
    ("slow steps", 0.0, ("other",),
     "links and devices that are slow or pause: everybody waits for the slowest (not published)", ""),
)  # fmt: skip


def synchronous_of(job: PlannedJob, gap: float) -> float:
    """Return the effective training time of synchronous training, with a failure every ``gap`` seconds."""
    checkpoints = job.checkpoints
    interval = checkpoints.minutes_between and 60 * checkpoints.minutes_between
    return synchronous_share(gap, _restart_seconds(job), checkpoint_seconds(job), interval)


def _restart_seconds(job: PlannedJob) -> float:
    """Return the mean restart of another system, which must also seek in a stream without a state."""
    return away_seconds(job) + fatal_share(job) * mean_seek(job).steps * job.data.seek_seconds


def checkpoint_seconds(job: PlannedJob) -> float:
    """Return how long a synchronous job pauses for a checkpoint: the job file's value, or else the longer of
    the default and the time that the storage needs."""
    said = job.checkpoints.pause_seconds
    return said if said is not None else max(CHECKPOINT_S, storage_seconds(job))


def systems(job: PlannedJob, effective: float, missing: float, absent: float) -> list[System]:
    """Return each compared system's shares of time, before the loss to commits.

    effective, missing:  the emulated shares of the time that this runtime trains, and that replicas are away
    absent:              the share of its training time that each system loses, as to maintenance
    """
    gap = mtbf_seconds(job)
    away = _restart_seconds(job)
    synchronous = synchronous_of(job, gap)
    memory = synchronous_share(gap, away, 0.0, job.model.step_seconds)
    published = published_share(gap, away, job.layout.replicas)
    stall = min(STALL_S, away)
    stalled = min(1 - published, stall / gap)
    sources = {
        SYNCHRONOUS: f"Daly's formula; restart {away:,.0f} s, a checkpoint {checkpoint_seconds(job):,.0f} s",
        IN_MEMORY: "a bound: the same with a free checkpoint at every step, the aim of arXiv 2509.16293",
        PUBLISHED: f"all stall {stall:,.0f} s, a replica is down {away:,.0f} s: notes on arXiv 2602.00277",
        LIMIT: "a bound: replicas are down as long as emulated here, and the others never stall",
        OURS: "emulated",
    }
    shares = {
        SYNCHRONOUS: (synchronous, 1 - synchronous, 0.0),
        IN_MEMORY: (memory, 1 - memory, 0.0),
        PUBLISHED: (published, stalled, 1 - published - stalled),
        LIMIT: (1 - missing, 0.0, missing),
        OURS: (effective, 1 - effective - missing, missing),
    }
    return [
        System(name, trains - trains * absent, stalled, down + trains * absent, sources[name])
        for name, (trains, stalled, down) in shares.items()
    ]


def with_commit(job: PlannedJob, system: System) -> System:
    """Return ``system`` with the time of its commits taken out of its training time."""
    share = 0.0 if system.name in (SYNCHRONOUS, IN_MEMORY) else system.effective * commit_share(job)
    return msgspec.structs.replace(system, effective=system.effective - share, commit=share)


def parts(runs: Sequence[SeedResult]) -> list[Part]:
    """Return the mean seconds that all replicas lose at one failure, for each part of the stall."""
    struck = max(1, sum(len(run.history.strikes) for run in runs))
    found = []
    for name, published, phases, how, test in _PARTS:
        lost = sum(run.lost[phase] * run.seconds for run in runs for phase in phases)
        found.append(Part(name, published, lost / struck, how, test))
    return found

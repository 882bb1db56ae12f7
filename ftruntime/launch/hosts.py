"""Defines the interface through which a launcher runs ranks, on its own machine or on nodes."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Literal, NamedTuple, Protocol

import msgspec

from ftruntime.health.failure_record import FailureRecord
from ftruntime.health.heartbeat import Vitals
from ftruntime.health.step_count import Earlier, StepCount
from ftruntime.observe.holdup import Activity
from ftruntime.protocol.ids import Position, Replica, Step
from ftruntime.protocol.proximity import Place
from ftruntime.wire import Endpoint

from .rules.failure import Failure
from .rules.supervisor import ProcessState

Signal = Literal["notice", "interrupt", "kill", "save"]


class Assignment(msgspec.Struct, frozen=True):
    """``count`` positions, starting at ``first``, of one life of a replica: all of it, or one node's part.

    meeting:    the address of the replica's TCPStore, which its hosts choose
    missing:    positions of the whole replica that get no process, because their GPUs are lost
    failed_at:  the Unix time at which the previous life failed, or 0
    place:      where the replica as a whole lies in the network
    earlier:    the work that a script without a Trainer has to continue
    resume:     the arguments that name that script's checkpoint
    """

    replica: Replica
    life: int
    first: Position
    count: int
    meeting: Endpoint = Endpoint("", 0)
    missing: tuple[Position, ...] = ()
    failed_at: float = 0.0
    place: Place = ()
    earlier: Earlier | None = None
    resume: tuple[str, ...] = ()

    @property
    def positions(self) -> list[Position]:
        return [p for p in range(self.first, self.first + self.count) if p not in self.missing]

    @property
    def serves_meeting(self) -> bool:
        """Whether this node hosts the replica's TCPStore, which is so if it runs the lowest position."""
        return sum(position < self.first for position in self.missing) == self.first


class RankExit(msgspec.Struct, frozen=True):
    """Says how a rank has ended: its exit status, last printed error and failure record, and what it was
    doing if its start was slow (``observe/start_watch.py``)."""

    position: Position
    status: int
    error: str
    record: FailureRecord | None = None
    start: Activity | None = None


class RankReport(NamedTuple):
    """Holds what is known of one rank.

    rank:         differs from its position only in a dry run
    node:         is "" if no other node could replace it
    pid:          is 0 if its node has not started it
    is_given_up:  it counts as gone, but may still run
    exit:         is None while it runs
    raised:       the record of an error after which it still runs
    """

    rank: Position
    host: str = ""
    node: str = ""
    pid: int = 0
    is_given_up: bool = False
    exit: RankExit | None = None
    raised: FailureRecord | None = None


@dataclass(frozen=True)
class LifeReport:
    """Holds the facts about one life of a replica. It ``is_reclaimed`` if one of its hosts was preempted or
    lost, and ``loss`` says why a host was taken from it."""

    ranks: Mapping[Position, RankReport] = field(default_factory=dict)
    is_reclaimed: bool = False
    loss: Failure | None = None

    @cached_property
    def running(self) -> dict[Position, RankReport]:
        return {position: rank for position, rank in self.ranks.items() if rank.exit is None}

    @cached_property
    def exits(self) -> dict[Position, RankExit]:
        return {position: rank.exit for position, rank in self.ranks.items() if rank.exit is not None}

    @cached_property
    def failed(self) -> dict[Position, int]:
        return {position: ended.status for position, ended in self.exits.items() if ended.status}


Exited = Callable[[RankExit, bool], object]  # takes a rank's exit, and whether it was the last of its life


class Hosts(Protocol):
    """Provides the machines on which replicas run. Each method concerns a replica's newest life, and none
    waits for a process. The defaults suit a single machine, which no spare can replace."""

    lacks_journals: bool = False  # some ranks keep theirs in a folder that the launcher does not see

    def prepare(self, replica: Replica, then: Callable[[], object]) -> None:
        """Call ``then`` once the last life has left nothing that could still hold a GPU."""

    def reserve(self, replica: Replica, missing: tuple[Position, ...], lost: frozenset[str]) -> str:
        """Choose hosts for the next life, which needs none for ``missing`` and avoids the ``lost`` GPUs.
        Return "", or why it cannot start yet."""
        return ""

    def start(self, work: Assignment, exited: Exited) -> None:
        """Start a whole life on the hosts that were just reserved. Raises OSError, perhaps half-way."""

    def signal(self, replica: Replica, signal: Signal, number: int = 0) -> None:
        """Give the ranks notice by SIGTERM, interrupt their process groups with the signal ``number`` as
        torchrun does, kill them, or tell those that seem to hang to save."""

    def report(self, replica: Replica, life: int) -> LifeReport:
        """Return the facts about each rank, of which there may be thousands; none if it was not started."""

    def vitals(self, replica: Replica) -> Vitals:
        """Return whether the ranks advance. Call it once a second."""

    def steps(self, replica: Replica) -> StepCount:
        """Return the optimizer steps of a script without a Trainer."""

    def computes(self, replica: Replica) -> bool:
        """Return whether the replica's processes have used the CPU or moved data lately."""

    def take_start_note(self, replica: Replica, position: Position) -> Activity | None:
        """Return what a living rank has noted of its slow start, if that can be read here."""
        return None

    def exclude(self, node: str, reason: str) -> None:
        """Give no further ranks to the host of ``node``, on which a replica keeps failing."""
        return

    def blame(self, replica: Replica, failure: Failure) -> None:
        """Hold the diagnosed ``failure`` against the hosts of its culprits."""
        return

    def clear_blame(self, passed: Step | None = None) -> None:
        """Stop blaming the hosts that have turned out innocent, now that the job has ``passed`` a step."""
        return

    def release(self, replica: Replica, state: ProcessState) -> None:
        """Free what a replica without ranks does not need in that ``state``."""

    def gpu(self, replica: Replica, position: Position) -> str:
        """Return the name of a rank's GPU, as in ``lost-gpus``, or "" if its whole host is gone."""

    def next_gpus(self, replica: Replica, lost: frozenset[str]) -> list[str]:
        """Return the GPU that each position of the next life would get, or "" where there is no host."""

    def nodes_of(self, replica: Replica) -> list[str]:
        return []

    def spares(self) -> tuple[list[str], dict[str, str]] | None:
        """Return the idle nodes and the reason for each excluded host, or None in a job without nodes."""
        return None

    def hung_up(self) -> list[Replica]:
        """Return the replicas whose ranks are certainly gone, although not all exits were reported."""
        return []

    def finish(self, status: int) -> None:
        """End the job on all hosts with the exit ``status``, and then stop the loop."""

    def close(self) -> None:
        """Let go of all ranks. Only those on nodes live on, for the next launcher."""

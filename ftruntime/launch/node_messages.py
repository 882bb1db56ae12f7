"""Messages between a launcher and its nodes. Each carries the whole state, so none needs to be repeated."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from ftruntime.protocol.ids import Position, Replica
from ftruntime.wire import Endpoint

from .local_ranks import JobSpec

HEARTBEAT_S: Final = 1.0
Action = Literal["run", "notice", "kill"]


class Assignment(msgspec.Struct, frozen=True):
    """``count`` ranks from ``first`` on of one life of a replica, whose TCPStore is at ``meeting``.

    missing:  positions of the whole replica that get no process
    """

    replica: Replica
    life: int
    first: Position
    count: int
    meeting: Endpoint
    missing: tuple[Position, ...] = ()

    @property
    def positions(self) -> list[Position]:
        return [p for p in range(self.first, self.first + self.count) if p not in self.missing]

    @property
    def serves_meeting(self) -> bool:
        """Whether no node has ranks before these."""
        return sum(position < self.first for position in self.missing) == self.first


class RankExit(msgspec.Struct, frozen=True):
    position: Position
    status: int
    error: str


class NodeReport(msgspec.Struct, frozen=True, tag=True):
    """From a node, at each change and as a heartbeat.

    name:     differs for each start of the node's process
    meeting:  where it will serve the TCPStore if its next assignment includes rank 0
    pids:     of the ranks that are alive
    exits:    of the other ranks of the assignment, in the order in which they happened
    leaving:  the node was given notice
    """

    name: str
    meeting: Endpoint
    assignment: Assignment | None
    pids: dict[Position, int]
    exits: tuple[RankExit, ...]
    leaving: bool


class NodeOrder(msgspec.Struct, frozen=True, tag=True):
    """What a node is to run; None: nothing. ``store_port``: of a store on the launcher's host, or 0."""

    job: JobSpec
    store_port: int
    assignment: Assignment | None
    action: Action


class JobOver(msgspec.Struct, frozen=True, tag=True):
    """The node is to exit with ``status``."""

    status: int

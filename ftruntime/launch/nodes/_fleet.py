"""Holds which nodes are connected, and which ranks each runs. It does no I/O."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from ftruntime.health.heartbeat import Vitals
from ftruntime.health.step_count import StepCount
from ftruntime.launch.hosts import Assignment, Exited, RankExit
from ftruntime.launch.ranks.local_ranks import JobSpec
from ftruntime.launch.rules.failure import Failure
from ftruntime.launch.rules.placement import Host
from ftruntime.protocol.ids import Position, Replica
from ftruntime.wire import Connection

from .host_records import HostRecords
from .node_messages import Action, NodeOrder, NodeReport


@dataclass(eq=False, slots=True)
class Joined:
    """A connected node, which runs on ``host``."""

    name: str
    connection: Connection
    report: NodeReport
    host: str
    joined_tick: int
    seen_tick: int
    silent_tick: int = 0  # the last one at which it was silent, and was kept only because it is new
    home: Replica | None = None  # the replica for which it is kept
    sent: NodeOrder | None = None
    copies: int = 0  # how often it was told to copy compile caches
    copy_tick: int = 0  # when that is due next
    noted: bytes | None = None  # the configuration from its own folder that is stored in the launcher's


@dataclass(eq=False, slots=True)
class Part:
    """The ranks of one life of a replica that run on one node."""

    assignment: Assignment
    exited: Exited
    seen_tick: int
    pids: dict[Position, int]  # of all its ranks; 0 until its node reports one
    living: int  # the ranks without an exit
    exits: dict[Position, RankExit] = field(default_factory=dict)
    node: str = ""  # in an adopted life it is "" until that node has reported
    seat: Host | None = None  # the node as ``place_replica`` sees it; without a name, a spare may take it
    action: Action = "run"
    action_tick: int = 0
    signal: int = 0
    stops: int = 0
    vitals: Vitals = field(default_factory=Vitals)
    steps: StepCount = field(default_factory=StepCount)
    noticed: bool = False  # its ranks were asked to leave, after which its host is not blamed
    hung_up: bool = False  # the node has closed its connection, as it does when it dies with its ranks
    failed_unheard: bool = False  # a rank failed while its node was cut off
    is_lost: bool = False
    is_given_up: bool = False
    loss: Failure | None = None  # why its host was taken from the replica

    @property
    def replica(self) -> Replica:
        return self.assignment.replica


class Fleet:
    """The nodes of ``job``. Time is counted in ticks of ``HEARTBEAT_S``, which stand still while the launcher
    is suspended, so that it does not wake to find all nodes silent."""

    def __init__(self, job: JobSpec, records: HostRecords) -> None:
        self.job: Final = job
        self.records: Final = records
        self.seats: Final = job.ranks // job.local_ranks  # of a replica
        self.tick = 0
        self.nodes: dict[str, Joined] = {}
        self.parts: dict[Replica, list[Part]] = {}  # of each replica's newest life
        self.busy: dict[str, Part] = {}  # by the name of the node
        self.hosts: dict[str, str] = {}  # of all nodes that have ever joined
        self.holders: dict[str, str] = {}  # the newest node of each host

    def part(self, replica: Replica, position: Position) -> Part:
        return self.parts[replica][position // self.job.local_ranks]

    def alive(self, replica: Replica) -> list[Part]:
        return [part for part in self.parts.get(replica, ()) if part.living]

    def running(self, replica: Replica) -> list[Joined]:
        return [self.nodes[part.node] for part in self.alive(replica) if part.node in self.nodes]

    def nodes_of(self, replica: Replica) -> list[str]:
        return [part.node for part in self.parts.get(replica, ()) if part.node]

    def free(self) -> Iterator[Joined]:
        busy, excluded = self.busy, self.excluded()
        return (
            node
            for name, node in self.nodes.items()
            if not (name in busy or node.report.pids or node.report.leaving or node.host in excluded)
        )

    def excluded(self) -> dict[str, str]:
        """Return the excluded hosts that are connected, each with the reason."""
        return {
            host: record.reason
            for host, record in self.records.all.items()
            if record.excluded_by and self.holders.get(host) in self.nodes
        }

    def seat(self, part: Part, node: Joined) -> None:
        part.node, part.seat, part.hung_up = node.name, Host(node.name, node.report.place), False
        node.home = part.replica
        self.busy[part.node] = part

    def unseat(self, part: Part) -> None:
        part.seat = part.seat and part.seat._replace(name="")
        if part.node in self.nodes:
            self.nodes[part.node].home = None

    def release(self, replica: Replica) -> None:
        """Make the nodes of ``replica`` spares."""
        for node in self.nodes.values():
            if node.home == replica:
                node.home = None

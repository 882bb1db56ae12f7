"""The launcher's view of its nodes: it forms replicas from them and keeps the rest as spares.

    event                                 reaction
    ------------------------------------  -------------------------------------------------------------
    a rank fails first in its replica     its node goes behind all spares; the replica keeps the others
    ... while another node of it is gone  the ranks of that node count as the first to fail
    ranks keep failing on one node        it is excluded until it is started again (``supervisor.py``)
    a node is given notice                all ranks of its replica get the notice
    killed ranks do not end               they count as gone, and their node is not used until they are
    a node is silent                      its ranks count as gone if a spare was reachable all the while:
                                          a launcher that is itself cut off must not restart the job
    a node runs a life that is unknown    a restarted launcher adopts the newest life; others are killed

Giving up a rank that still lives is safe, because the next life of its replica fences it (design 3.2).
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import msgspec

from ftruntime.driver.process import AGAIN
from ftruntime.failure_record import FailureRecord
from ftruntime.observe import say
from ftruntime.protocol.ids import Position, Replica
from ftruntime.wire import Connection, Endpoint, Frame, Listener, Loop, PeerIdentity, decoder

from .local_ranks import JobSpec
from .node_messages import HEARTBEAT_S, Action, Assignment, JobOver, NodeOrder, NodeReport, RankExit
from .processes import Process

# Time is counted in ticks of HEARTBEAT_S, because ticks stand still while the launcher is suspended.
SILENT_TICKS: Final = 10  # a node that has not reported for this long counts as silent
JOIN_TICKS: Final = 60  # a replica that lacks nodes starts shrunk if no node has joined for this long
FINISH_S: Final = 3.0  # how long nodes may take to disconnect at the end of the job
Adopt = Callable[[Replica, int, dict[Position, Process]], bool]
_decode = decoder(NodeReport)


@dataclass(eq=False)
class _Node:
    """The launcher's record of one connected node."""

    connection: Connection
    report: NodeReport
    joined_tick: int
    seen_tick: int
    home: Replica | None = None  # the replica for which it is kept
    failed_tick: int = -1
    sent: NodeOrder | None = None


@dataclass(eq=False)
class _Part:
    """The ranks of one life of a replica that run on one node.

    node:  the node's name; in an adopted life it is "" until that node has reported
    """

    assignment: Assignment
    node: str
    seen_tick: int
    action: Action = "run"
    action_tick: int = 0
    ranks: dict[Position, RemoteRank] = field(default_factory=dict)


class RemoteRank:
    """A rank on a node, with the interface of a local ``Process``. A signal reaches all ranks of that
    node."""

    def __init__(self, order: Callable[[Action], None]) -> None:
        self._order = order
        self.pid = 0
        self.error = ""
        self.failure: FailureRecord | None = None
        self.status: int | None = None
        self.exited: Callable[[], object] = lambda: None

    def poll(self) -> int | None:
        return self.status

    def wait(self, timeout: float) -> int:
        """Return the exit status without waiting, because the node waits for its own child processes."""
        return -signal.SIGKILL if self.status is None else self.status

    def terminate(self) -> None:
        self._order("notice")

    def kill(self) -> None:
        self._order("kill")


class NodePool:
    """Places replicas on the nodes that connect to ``at``. It implements the launcher's ``Hosts`` interface.

    Raises OSError if it cannot listen at that address.

    store_port:  the port of the store on this host, or 0 if ``job.store`` is elsewhere
    adopt:       is offered the ranks that an earlier launcher started; None if there was no earlier launcher
    growing:     tells whether a replica was asked to restart with more ranks
    failed_at:   returns the Unix time of a replica's last failure, or 0
    """

    def __init__(
        self,
        loop: Loop,
        at: Endpoint,
        token: bytes,
        job: JobSpec,
        store_port: int,
        adopt: Adopt | None,
        growing: Callable[[Replica], bool] = lambda replica: False,
        failed_at: Callable[[Replica], float] = lambda replica: 0.0,
    ) -> None:
        self._growing = growing
        self._failed_at = failed_at
        self._loop = loop
        self._job = job
        self._store_port = store_port
        self._adopt = adopt
        self._nodes: dict[str, _Node] = {}
        self._busy: dict[str, _Part] = {}  # by the name of the node
        self._parts: dict[Replica, list[_Part]] = {}  # the parts of each replica's newest life
        self._failed: set[Replica] = set()  # replicas in whose newest life a rank has failed
        self._reserved: list[_Node] = []
        self._missing: tuple[Position, ...] = ()  # positions that get no process on the reserved nodes
        self._tick = self._joined_tick = 0
        self._excluded: dict[str, str] = {}  # by node: why it gets no ranks
        self._finished: Callable[[], object] | None = None
        who = PeerIdentity("launcher", job.name)
        self._listener = Listener(loop, at.host, at.port, token, lambda: who, _decode, self._connected)
        self.endpoint = self._listener.endpoint
        loop.after(HEARTBEAT_S, self._check)

    # -- for the launcher ----------------------------------------------------------------------

    def reserve(self, replica: Replica, missing: tuple[Position, ...], lost: frozenset[str]) -> str:
        """Reserve nodes for the next life of ``replica``. Returns "" on success, or else what it waits for.

        A replica's first life waits for all of its nodes as long as nodes keep joining.
        """
        if self._adopt is not None and self._tick < SILENT_TICKS:
            return "waits for nodes that may still be running it"
        needed = self._job.ranks // self._job.local_ranks
        nodes = self._choose(replica, lost)
        settled = replica in self._parts or self._tick - self._joined_tick >= JOIN_TICKS
        if len(nodes) < needed and not (missing and settled):
            self.release(replica)  # two incomplete replicas may make a whole one
            excluded = [name for name in self._excluded if name in self._nodes]
            more = f"; excluded: {', '.join(excluded)}" if excluded else ""
            return f"waits for nodes: {len(nodes)} of {needed} are free{more}"
        self._reserved = nodes
        self._missing = missing
        return ""

    def gpu(self, replica: Replica, position: Position) -> str:
        node = self._part(replica, position).node
        return _gpu(node, position % self._job.local_ranks) if node in self._nodes else ""

    def next_gpus(self, replica: Replica, lost: frozenset[str]) -> list[str]:
        gpus = [gpu for node in self._choose(replica, lost) for gpu in self._gpus(node)]
        return gpus + [""] * (self._job.ranks - len(gpus))

    def release(self, replica: Replica) -> None:
        """Make the nodes of ``replica`` spares."""
        for node in self._nodes.values():
            if node.home == replica:
                node.home = None

    def spawn(self, replica: Replica, position: Position, life: int) -> Process:
        """Start one rank on its reserved node. The launcher calls this after ``reserve``, for each position
        that gets a process, in order."""
        if self._reserved:
            nodes = self._reserved
            self._reserved = []
            count = self._job.local_ranks
            meeting = nodes[position // count].report.meeting
            whole = Assignment(replica, life, 0, count, meeting, self._missing, self._failed_at(replica))
            self._parts[replica] = self._split(whole)
            self._failed.discard(replica)
            self.release(replica)
            for part, node in zip(self._parts[replica], nodes, strict=False):
                if part.ranks:
                    self._attach(part, node)
                    self._send(node)
        return self._part(replica, position).ranks[position]

    def watch(self, process: Process, exited: Callable[[], object]) -> None:
        assert isinstance(process, RemoteRank)
        process.exited = exited

    def computes(self, replica: Replica) -> bool:
        return any(node.report.computes for node in self._running(replica))

    def sweep(self, replica: Replica, then: Callable[[], object]) -> None:
        """Call ``then`` at once, because each node sweeps before it starts ranks."""
        then()

    def last_error(self, replica: Replica, position: Position) -> str:
        return self._part(replica, position).ranks[position].error

    def take_failure(self, replica: Replica, position: Position) -> FailureRecord | None:
        return self._part(replica, position).ranks[position].failure

    def node_of(self, replica: Replica, position: Position) -> str:
        return self._part(replica, position).node

    def exclude(self, node: str, reason: str) -> None:
        """Start no more ranks on ``node``. A node that is started again has a new name, and is used."""
        self._excluded[node] = reason
        say(f"node {node} is excluded until `fthsdp node` is started there again: {reason}")

    def nodes_of(self, replica: Replica) -> list[str]:
        return [part.node for part in self._parts.get(replica, ()) if part.node]

    def spares(self) -> tuple[list[str], dict[str, str]]:
        idle = sorted(node.report.name for node in self._free() if node.home is None)
        return idle, {name: reason for name, reason in self._excluded.items() if name in self._nodes}

    def finish(self, status: int, done: Callable[[], object]) -> None:
        """Have all nodes exit with ``status``, then call ``done``."""
        self._finished = done
        self._listener.close()
        for node in self._nodes.values():
            node.connection.send(Frame(JobOver(status)))
        self._loop.after(FINISH_S if self._nodes else 0.0, done)

    def close(self) -> None:
        """Disconnect. Without ``finish`` the nodes keep their ranks for the next launcher."""
        self._listener.close()
        for node in self._nodes.values():
            node.connection.close()

    # -- assignments ---------------------------------------------------------------------------

    def _free(self) -> list[_Node]:
        idle = (
            node
            for name, node in self._nodes.items()
            if name not in self._busy and name not in self._excluded
        )
        return [node for node in idle if not (node.report.pids or node.report.leaving)]

    def _choose(self, replica: Replica, lost: frozenset[str]) -> list[_Node]:
        """Choose the nodes for the next life of ``replica``, preferring those with the fewest lost GPUs.

        Among equals, the replica's own nodes come first, then spares by name, and last the nodes on which a
        rank failed most recently.
        """

        def preference(node: _Node) -> tuple[int, bool, int, str]:
            broken = len(lost.intersection(self._gpus(node))) if lost else 0
            return broken, node.home is None, node.failed_tick, node.report.name

        nodes = [*self._running(replica), *(node for node in self._free() if node.home in (None, replica))]
        best = sorted(nodes, key=preference)[: self._job.ranks // self._job.local_ranks]
        return sorted(best, key=lambda node: node.report.name)

    def _running(self, replica: Replica) -> list[_Node]:
        names = (part.node for part in self._parts.get(replica, ()) if _alive(part))
        return [self._nodes[name] for name in names if name in self._nodes]

    def _gpus(self, node: _Node) -> list[str]:
        return [_gpu(node.report.name, index) for index in range(self._job.local_ranks)]

    def _part(self, replica: Replica, position: Position) -> _Part:
        return self._parts[replica][position // self._job.local_ranks]

    def _split(self, life: Assignment) -> list[_Part]:
        def part_from(first: Position) -> _Part:
            part = _Part(msgspec.structs.replace(life, first=first), "", self._tick)
            for position in part.assignment.positions:
                part.ranks[position] = RemoteRank(lambda action: self._order(part, action))
            return part

        return [part_from(first) for first in range(0, self._job.ranks, self._job.local_ranks)]

    def _attach(self, part: _Part, node: _Node) -> None:
        part.node = node.report.name
        node.home = part.assignment.replica
        self._busy[part.node] = part

    def _order(self, part: _Part, action: Action) -> None:
        if part.action not in (action, "kill"):
            part.action = action
            part.action_tick = self._tick
            if part.node in self._nodes:
                self._send(self._nodes[part.node])

    def _send(self, node: _Node) -> None:
        part = self._busy.get(node.report.name)
        order = NodeOrder(
            self._job, self._store_port, part.assignment if part else None, part.action if part else "run"
        )
        if order != node.sent:
            node.sent = order
            node.connection.send(Frame(order))

    # -- reports -------------------------------------------------------------------------------

    def _connected(self, connection: Connection, who: PeerIdentity) -> None:
        connection.payloads = 0
        connection.on_message = lambda report, _: self._reported(connection, report)

    def _reported(self, connection: Connection, report: NodeReport) -> None:
        node = self._nodes.get(report.name)
        if node is None or node.connection is not connection:
            node = self._joined(connection, report)
        node.report = report
        node.seen_tick = self._tick
        if (part := self._busy.get(report.name)) is not None:
            part.seen_tick = self._tick
            if part.assignment == report.assignment:
                self._update(part, node)
        self._send(node)

    def _joined(self, connection: Connection, report: NodeReport) -> _Node:
        if report.name in self._nodes:
            self._nodes[report.name].connection.close()
        node = self._nodes[report.name] = _Node(connection, report, self._tick, self._tick)
        self._joined_tick = self._tick
        connection.on_lost = lambda reason: self._disconnected(node, reason)
        running = report.assignment
        if running is None or running.count != self._job.local_ranks:
            return node
        if running.replica not in self._parts and self._adopt is not None:
            parts = self._split(running)
            ranks: dict[Position, Process] = {p: rank for part in parts for p, rank in part.ranks.items()}
            if self._adopt(running.replica, running.life, ranks):
                self._parts[running.replica] = parts
        for part in self._parts.get(running.replica, ()):
            if part.assignment == running and _alive(part):
                self._attach(part, node)
        return node

    def _update(self, part: _Part, node: _Node) -> None:
        report = node.report
        for position, pid in report.pids.items():
            part.ranks[position].pid = pid
        if report.leaving and part.action == "run":
            say(f"node {report.name} was given notice: replica {part.assignment.replica} leaves it")
            for other in self._parts[part.assignment.replica]:
                self._order(other, "notice")
        for ended in report.exits:
            if ended.status and part.action == "run" and part.assignment.replica not in self._failed:
                self._blame(part.assignment.replica, node, ended)
            self._exited(part, ended)

    def _blame(self, replica: Replica, node: _Node, ended: RankExit) -> None:
        """Find the node that caused the first failure of a life, and put it behind all spares.

        A dead node reports no failure, and its peers fail instead. So if a node of the replica is gone, that
        node is blamed.
        """
        gone = [part for part in self._parts[replica] if _alive(part) and part.node not in self._nodes]
        for part in gone:
            self._give_up(part)
        if not gone and not (ended.status == AGAIN and self._growing(replica)):
            say(f"rank {replica}/{ended.position} failed first, on node {node.report.name}")
            node.home = None
            node.failed_tick = self._tick

    def _exited(self, part: _Part, ended: RankExit) -> None:
        rank = part.ranks[ended.position]
        if rank.status is None:
            rank.status = ended.status
            rank.error = ended.error
            rank.failure = ended.failure
            if ended.status:
                self._failed.add(part.assignment.replica)
            if not _alive(part):
                self._busy.pop(part.node, None)
            rank.exited()

    def _disconnected(self, node: _Node, reason: str) -> None:
        if self._nodes.get(node.report.name) is not node:
            return
        del self._nodes[node.report.name]
        if self._finished is None:
            say(f"node {node.report.name} is gone: {reason}")
        elif not self._nodes:
            self._finished()

    def _check(self) -> None:
        self._tick += 1
        self._loop.after(HEARTBEAT_S, self._check)
        long_ago = self._tick - SILENT_TICKS
        for node in self._nodes.values():
            if node.seen_tick < long_ago:
                node.connection.lose(f"silent for {SILENT_TICKS * HEARTBEAT_S:g} s")
        recently = self._tick - SILENT_TICKS // 3
        spares = sum(node.joined_tick <= long_ago and node.seen_tick >= recently for node in self._free())
        for part in [part for parts in self._parts.values() for part in parts if _alive(part)]:
            if part.action == "kill" and (part.node not in self._nodes or part.action_tick < long_ago):
                self._give_up(part)
            elif part.seen_tick < long_ago and spares:
                spares -= 1
                self._give_up(part)

    def _give_up(self, part: _Part) -> None:
        if (node := self._nodes.get(part.node)) is not None:
            say(f"ranks on node {part.node} do not end: the node is not used until they do")
            node.home = None
            node.failed_tick = self._tick
        error = f"node {part.node or '(unknown)'} does not answer"
        for position in part.ranks:
            self._exited(part, RankExit(position, -signal.SIGKILL, error))


def _gpu(node: str, index: int) -> str:
    """Return the name of a node's GPU. A restarted node has a new name, so its GPUs count as repaired."""
    return f"{node.replace('/', '-')}-gpu{index}"


def _alive(part: _Part) -> bool:
    return any(rank.status is None for rank in part.ranks.values())

"""The launcher's view of its nodes: it forms replicas from them and keeps the rest as spares.

    event                                 reaction
    ------------------------------------  -------------------------------------------------------------
    a failure is blamed on a rank         it is recorded against the host, which a spare replaces
    a rank fails while a node is gone     the ranks of that node count as the first to fail
    a host is excluded                    it gets no ranks, and a replica that runs there gets SIGTERM
    a host cannot all-reduce with others  if there is a good spare, it is blamed, and its replica gets SIGTERM
    a node receives SIGTERM               all ranks of its replica get SIGTERM
    killed ranks do not end               they count as gone, and their node is not used until they are
    a node is silent                      its ranks count as gone if a spare was reachable all the while:
                                          a launcher that is itself cut off must not restart the job. They
                                          are kept while their replica commits steps. The only copy of the
                                          state is kept for ``grace_s``, and until spares cover all its losses
    a node closes its connection, or a    the same, also without a spare; with one, there is no grace
    new node has taken over its host
    a replica that trains gets SIGTERM    a silent node counts as gone without a spare too
    a spare is idle while replicas train  it is told from which host to copy compile caches
    a node runs a life that is unknown    a restarted launcher adopts the newest life; others are killed
    a life that was given up trains on    it gets SIGTERM, and saves what only it holds
    nodes with ranks keep reconnecting    no silent one counts as gone yet, since thousands take a while

Giving up a rank that still lives is safe, because the next life of its replica fences it (design 3.2).
"""

from __future__ import annotations

import contextlib
import functools
import heapq
import itertools
import math
import re
import signal
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec

from ftruntime._failure_causes import FailureCause, Limit
from ftruntime.heartbeat import Condition, Vitals, combined
from ftruntime.launch.hosts import Assignment, Exited, Hosts, LifeReport, RankExit, RankReport, Signal
from ftruntime.launch.ranks.local_ranks import JobSpec
from ftruntime.launch.ranks.processes import rank_of
from ftruntime.launch.rules._cut_off import SUSPECT_S, CutOffHosts, Remedy
from ftruntime.launch.rules.failure import Failure
from ftruntime.launch.rules.job_view import JobView
from ftruntime.launch.rules.supervisor import FINAL, Blame, ProcessState
from ftruntime.observe import inform, say, short
from ftruntime.observe._uncheckable import Loss, loss_in
from ftruntime.observe.report import host_name
from ftruntime.observe.status_text import hosts_text
from ftruntime.placement import Host, Place, is_scattered, place_replica
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import Position, Replica, Step
from ftruntime.stalled_disk import RUN_FOLDER
from ftruntime.step_count import StepCount, merged
from ftruntime.wire import Connection, Endpoint, Frame, Listener, Loop, PeerIdentity

from ._own_folder import note_at_launcher, refusal_of_own_folder
from ._report_reader import Advance, ReportReader, decode_report
from .host_records import RETURNS, Excluder, HostRecords
from .node_messages import (
    HEARTBEAT_S,
    Action,
    CopyCaches,
    JobOver,
    NodeOrder,
    NodeReport,
)

# Time is counted in ticks of HEARTBEAT_S, because ticks stand still while the launcher is suspended.
SILENT_TICKS: Final = 10  # a node that has not reported for this long counts as silent
JOIN_TICKS: Final = 60  # a replica that lacks nodes starts shrunk if no node has joined for this long
SETTLE_TICKS: Final = 15  # a new replica spans several domains only if no node has joined for this long
MOST_SUSPECTS: Final = 2  # hosts for one mismatch; more would use up the spares and scatter the replica
_SUSPECT_FAILURES: Final = 5  # or a host on which every start fails would be preferred to one that once hung
COPY_TICKS: Final = 30  # the longest pause between a spare's copies of compile caches; it doubles from 1
COPIES_A_TICK: Final = 8
GOLDEN: Final = 0.618034  # its multiples spread evenly over a replica's hosts, however few are taken
BATCH_NODES: Final = 1024  # from so many nodes on, their reports are read in batches
BATCH_S: Final = 0.01  # between two batches, and so the most by which one delays any event
FINISH_S: Final = 3.0  # how long nodes may take to disconnect at the end of the job
SCATTERED: Final = "waits for more nodes to join, so that it can lie in one domain"
Adopt = Callable[[Assignment], Exited | None]


@dataclass(eq=False, slots=True)
class _Node:
    """The launcher's record of one connected node, which runs on ``host``."""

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
class _Part:
    """The ranks of one life of a replica that run on one node.

    node:     the node's name; in an adopted life it is "" until that node has reported
    seat:     the node as ``place_replica`` sees it. A failure that is charged to the node removes its name
              here, so that a spare can take its place
    noticed:  whether its ranks were asked to leave, after which no failure is charged
    hung_up:  whether the node has closed its connection, as it does when it dies with its ranks
    failed_unheard:  whether a rank failed while its node was cut off
    loss:     why its host was taken from the replica, if it was
    """

    assignment: Assignment
    node: str
    seen_tick: int
    action: Action = "run"
    action_tick: int = 0
    signal: int = 0
    stops: int = 0
    vitals: Vitals = field(default_factory=Vitals)
    seat: Host | None = None
    noticed: bool = False
    hung_up: bool = False
    failed_unheard: bool = False
    is_lost: bool = False
    is_given_up: bool = False
    loss: Failure | None = None
    steps: StepCount = field(default_factory=StepCount)
    ranks: dict[Position, int] = field(default_factory=dict)  # their pids
    exits: dict[Position, RankExit] = field(default_factory=dict)
    living: int = 0  # the ranks without an exit


class NodePool(Hosts):
    """Listens for nodes at the address ``at``, and places replicas on them.

    It implements the launcher's ``Hosts`` interface. Raises OSError if it cannot listen.

    store_port:  the port of the store on this host, or 0 if ``job.store`` is elsewhere
    adopt:       a callback that takes over the running ranks of an earlier launcher, if there was one
    on_config:   is called when a node has sent the job's configuration
    identity:    what the launcher tells nodes of itself, if it has a term
    """

    def __init__(
        self,
        loop: Loop,
        at: Endpoint,
        token: bytes,
        job: JobSpec,
        store_port: int,
        view: JobView,
        adopt: Adopt,
        on_config: Callable[[], object] = lambda: None,
        identity: PeerIdentity | None = None,
    ) -> None:
        self._view = view
        self._lives: dict[Replica, tuple[Exited, set[Position]]] = {}  # who hears of exits, and who is yet to
        self._withdrawals: dict[Blame, Callable[[], None]] = {}
        self._on_config = on_config
        self.lacks_journals = False  # some node keeps them in a folder of its own
        self._loss: Loss | None = None  # why nobody can read them
        self._loop = loop
        self._job = job
        self._store_port = store_port
        self._adopt = adopt
        self._nodes: dict[str, _Node] = {}
        self._busy: dict[str, _Part] = {}  # by the name of the node
        self._parts: dict[Replica, list[_Part]] = {}  # the parts of each replica's newest life
        self._failed: set[Replica] = set()  # replicas in whose newest life a rank has failed
        self._free_at = Counter[Place]()  # the free nodes at the last tick, and those that have joined since
        self._reserved: list[Host | None] = []
        self._tick = self._joined_tick = 0
        self._returned: set[str] = set()  # the nodes that have come back with ranks since none was silent
        self._returned_tick = 0  # at which the last of them did
        self._batch_s = 0.0  # when the loop last began to read a batch
        self._has_batch = False  # in this turn of the loop
        self._records = HostRecords(Path(job.folder))
        self._hosts: dict[str, str] = {}  # of all nodes that have ever joined
        self._first_ticks: dict[str, int] = {}  # at which they first did so
        self._holders: dict[str, str] = {}  # the newest node of each host
        self._spans: dict[Replica, str] = {}  # the last line about a replica in several domains
        self._gpu_users: dict[tuple[str, str], str] = {}  # the last node with ranks, by machine and GPU
        self._has_shared_gpus = False
        self._cut_off = CutOffHosts()
        self._acquittals: dict[Replica, dict[Position, list[Callable[[], None]]]] = {}  # of cut-off hosts
        self._finished: Callable[[], object] | None = None
        who = identity or PeerIdentity("launcher", job.name)
        self._listener = Listener(loop, at.host, at.port, token, lambda: who, decode_report, self._connected)
        self.endpoint = self._listener.endpoint
        loop.after(HEARTBEAT_S, self._check)

    # -- for the launcher ----------------------------------------------------------------------

    def reserve(self, replica: Replica, missing: tuple[Position, ...], lost: frozenset[str]) -> str:
        """Reserve nodes for the next life of ``replica``. Returns "" on success, or else what it waits for.

        A replica's first life waits for all of its nodes as long as nodes keep joining. It asks again and
        again meanwhile, so the nodes are only counted until a choice can succeed.
        """
        awaited_tick = 0 if replica in self._parts else self._returned_tick
        if self._view.adopts and self._tick < awaited_tick + SILENT_TICKS:
            return "waits for nodes that may still be running it"
        needed = self._job.ranks // self._job.local_ranks
        found = len(list(itertools.islice(self._candidates(replica), needed)))
        quiet_ticks: float = self._tick - self._joined_tick  # since the last node joined
        if replica in self._parts:  # a restart does not wait for further nodes
            quiet_ticks = math.inf
        starts_shrunk = bool(missing) and quiet_ticks >= JOIN_TICKS
        if found < needed and not starts_shrunk:
            self._release(replica)  # two incomplete replicas may make a whole one
            self._view[replica].has_too_few_nodes = True
            excluded = list(self._excluded())
            more = f"; excluded: {hosts_text(excluded, len(excluded))}" if excluded else ""
            return f"waits for nodes: {found} of {needed} are free{more}"
        self._view[replica].has_too_few_nodes = False
        settle_ticks = SETTLE_TICKS
        if len(self._nodes) >= needed * self._job.replicas:  # only spares are yet to come
            settle_ticks //= 5
        may_wait = quiet_ticks < settle_ticks
        if may_wait and max(self._free_at.values(), default=0) < needed:
            return SCATTERED
        seats = self._choose(replica, lost)
        if may_wait and is_scattered(seats):
            return SCATTERED
        self._say_if_scattered(replica, seats)
        self._reserved = seats
        return ""

    def gpu(self, replica: Replica, position: Position) -> str:
        node = self._part(replica, position).node
        return _gpu(node, position % self._job.local_ranks) if node in self._nodes else ""

    def next_gpus(self, replica: Replica, lost: frozenset[str]) -> list[str]:
        count, needed = self._job.local_ranks, self._job.ranks // self._job.local_ranks
        if lost or replica in self._parts:
            names = [seat.name if seat else "" for seat in self._choose(replica, lost)]
        else:  # any nodes are as good as the chosen ones to show which seats stay empty
            names = [node.report.name for node in itertools.islice(self._candidates(replica), needed)]
            names += [""] * (needed - len(names))
        return [gpu for name in names for gpu in (_gpus(name, count) if name else [""] * count)]

    def release(self, replica: Replica, state: ProcessState) -> None:
        if state in FINAL:
            self._release(replica)

    def _release(self, replica: Replica) -> None:
        """Make the nodes of ``replica`` spares."""
        for node in self._nodes.values():
            if node.home == replica:
                node.home = None

    def computes(self, replica: Replica) -> bool:
        return any(node.report.computes for node in self._running(replica))

    def signal(self, replica: Replica, signal: Signal, number: int = 0) -> None:
        for part in self._parts.get(replica, ()):
            if signal == "save":
                part.stops += 1
                if part.living and part.node in self._nodes:
                    self._send(self._nodes[part.node])
            elif signal == "interrupt":
                if part.action == "run":  # a second signal would disturb the save that the first has begun
                    part.signal = number
                    self._order(part, signal)
            elif part.ranks if signal == "kill" else part.living:
                self._order(part, signal)

    def steps(self, replica: Replica) -> StepCount:
        return merged(part.steps for part in self._parts.get(replica, ()))

    def vitals(self, replica: Replica) -> Vitals:
        parts = [part for part in self._parts.get(replica, ()) if part.ranks]
        if any(self._is_silent(part) and _alive(part) for part in parts):
            # Ranks that wait for a silent host are stalled, and could free their own hosts.
            heard = combined([part.vitals for part in parts if not self._is_silent(part)])
            if heard.condition is not Condition.BUSY:
                return Vitals(Condition.UNREACHABLE)
            # A sum without the silent host's last count would pass for an advance.
            advances = sum(part.vitals.advances for part in parts)
            return heard._replace(site=0, unchanged_s=0.0, cleanup=None, advances=advances)
        unchanged_s = min((part.vitals.unchanged_s for part in parts), default=0.0)
        return combined([part.vitals for part in parts])._replace(unchanged_s=unchanged_s)

    def prepare(self, replica: Replica, then: Callable[[], object]) -> None:
        then()  # each node ends leftover processes itself before it starts ranks

    def report(self, replica: Replica, life: int) -> LifeReport:
        parts = [part for part in self._parts.get(replica, ()) if part.assignment.life == life]
        ranks = {}
        for part in parts:
            host = part.node.partition("/")[0] or host_name()
            for position, pid in part.ranks.items():
                left = msgspec.structs.astuple(part.exits[position])[1:] if position in part.exits else ()
                ranks[position] = RankReport(rank_of(position), host, part.node, pid, part.is_given_up, *left)
        if loss := next((part.loss for part in parts if part.loss), None):
            alike = (part for part in parts if part.loss and part.loss.code is loss.code)
            loss = loss._replace(named=tuple([position for part in alike for position in part.ranks]))
        return LifeReport(ranks, any(part.noticed or part.is_lost for part in parts), loss)

    def blame(self, replica: Replica, failure: Failure) -> None:
        supervisor, status = self._view.supervisor, self._view[replica].status
        if status.verdict.bad_node and status.life.end:
            reason = f"replica {replica} keeps failing there: {status.life.end.reason}"
            self._exclude(status.verdict.bad_node, "failures", reason)
        if failure.culprits and supervisor.may_blame(replica):
            withdrawals = self._blame(replica, failure, failure.finding or status.verdict.reason)
            for blame in supervisor.blamed(replica, withdrawals):
                self._withdrawals[blame] = withdrawals[blame.node]

    def clear_blame(self, passed: Step | None = None) -> None:
        if self._withdrawals:
            nodes = {
                node for replica in filter(self._commits, self._parts) for node in self.nodes_of(replica)
            }
            for blame in self._view.supervisor.acquit(passed, nodes):
                self._withdrawals[blame]()
            self._withdrawals = {blame: self._withdrawals[blame] for blame in self._view.supervisor.blames}

    def _blame(self, replica: Replica, failure: Failure, reason: str) -> dict[str, Callable[[], None]]:
        parts = {self._part(replica, position): position for position in failure.culprits}
        accusers = (part for part in self._parts.get(replica, ()) if part not in parts)
        if failure.fault == "hang" and any(part.failed_unheard for part in accusers):
            return {}  # to a host that is cut off, all others look silent
        if failure.fault == "wrong bits" and len(parts) > MOST_SUSPECTS:
            say(f"the mismatch of replica {replica} may come from {len(parts)} hosts, so none is replaced")
            return {}
        # One broken link is reported at both of its ends, so several hosts are only suspects.
        is_proved = failure.fault == "hardware" and len(parts) == 1
        withdrawals: dict[str, Callable[[], None]] = {}
        for part, position in parts.items():
            if not part.node or (part.noticed and failure.fault != "hardware"):
                continue
            host = self._hosts[part.node]
            say(
                f"the failure is attributed to host {host}, which ran rank {rank_of(position)} "
                f"of replica {replica} ({failure.fault})"
            )
            if failure.fault in ("crash", "hang"):
                withdrawals[part.node] = functools.partial(self._withdraw, host, self._records[host].suspect)
            is_frequent = (self._records[host].failures + 1) % _SUSPECT_FAILURES == 0  # also after ``admit``
            is_suspect = (failure.fault != "crash" or is_frequent) and not is_proved
            self._records.failed(host, part.node, reason, suspect=is_suspect)
            if part.assignment.first or not (self._job.torchrun and self._job.torchrun.master):
                self._unseat(part)  # but a script may count on rank 0 at --master-addr
            if is_proved:
                self._exclude(part.node, "hardware", reason)
        return withdrawals

    def _withdraw(self, host: str, was_suspect: bool) -> None:
        inform(f"host {host} is no longer blamed: the failure does not depend on the host")
        self._records.withdraw(host, was_suspect)

    def nodes_of(self, replica: Replica) -> list[str]:
        return [part.node for part in self._parts.get(replica, ()) if part.node]

    def spares(self) -> tuple[list[str], dict[str, str]]:
        idle = sorted(node.report.name for node in self._free() if node.home is None)
        return idle, self._excluded()

    def finish(self, status: int, done: Callable[[], object]) -> None:
        """Have all nodes exit with ``status``, then call ``done``."""
        self._finished = done
        self._listener.close()
        for node in self._nodes.values():
            node.connection.send(Frame(JobOver(status)))
        self._loop.after(FINISH_S if self._nodes else 0.0, done)

    def hung_up(self) -> list[Replica]:
        """Return the replicas whose nodes have closed their connections without reporting all exits. A node
        that ends kills its ranks first, whereas those of a silent one may live on."""
        alive = {replica: list(filter(_alive, parts)) for replica, parts in self._parts.items()}
        return [replica for replica, parts in alive.items() if parts and all(part.hung_up for part in parts)]

    def close(self) -> None:
        """Disconnect. Unless ``finish`` was called first, nodes keep their ranks for the next launcher."""
        self._listener.close()
        self._records.store_joined()
        for node in self._nodes.values():
            node.connection.close()

    # -- assignments ---------------------------------------------------------------------------

    def start(self, work: Assignment, exited: Exited) -> None:
        replica, lowest = work.replica, work.positions[0]
        nodes = {index: self._nodes[seat.name] for index, seat in enumerate(self._reserved) if seat}
        self._reserved = []
        self._records.store_joined()
        count = self._job.local_ranks
        meeting = nodes[lowest // count].report.meeting
        # If most nodes share a domain, the median lies in it, wherever a few spares come from.
        place = sorted(node.report.place for node in nodes.values())[len(nodes) // 2]
        self._parts[replica] = self._split(
            msgspec.structs.replace(work, count=count, meeting=meeting, place=place), exited
        )
        self._failed.discard(replica)
        self._release(replica)
        for index, node in nodes.items():
            if (part := self._parts[replica][index]).ranks:
                self._attach(part, node)
                self._send(node)
                self._warn_of_shared_gpus(node)
        self._count_free()

    def _warn_of_shared_gpus(self, node: _Node) -> None:
        """Warn, once in a launch, if the new ranks of ``node`` take GPUs on which another node runs ranks."""
        name = node.report.name
        machine = name.partition("/")[0]
        for gpu in node.report.gpus[: self._job.local_ranks]:
            other, self._gpu_users[machine, gpu] = self._gpu_users.get((machine, gpu), name), name
            is_in_use = (
                other in self._nodes and other in self._busy and not self._is_silent(self._busy[other])
            )
            if other != name and is_in_use and not self._has_shared_gpus:
                self._has_shared_gpus = True
                say(
                    f"nodes {other} and {name} run ranks on the same GPUs of host {machine}: start one node "
                    "on each host, as with srun --ntasks-per-node=1, or show each node only its own GPUs"
                )

    def _free(self) -> Iterator[_Node]:
        busy, excluded = self._busy, self._excluded()
        return (
            node
            for name, node in self._nodes.items()
            if not (name in busy or node.report.pids or node.report.leaving or node.host in excluded)
        )

    def _candidates(self, replica: Replica) -> Iterator[_Node]:
        yield from self._running(replica)
        # A host whose --node-rank lies beyond --nnodes is a spare, even if it comes first.
        seats = math.inf if replica in self._parts else self._job.ranks // self._job.local_ranks
        free = (node for node in self._free() if node.home in (None, replica))
        yield from (node for node in free if (node.report.node_rank or 0) < seats)

    def _count_free(self) -> list[_Node]:
        free = list(self._free())
        self._free_at = Counter([node.report.place for node in free])
        return free

    def _choose(self, replica: Replica, lost: frozenset[str]) -> list[Host | None]:
        """Choose the nodes for the next start of ``replica``, in rank order, with None where none is left.

        Healthy nodes are preferred, then suspect hosts, then nodes with lost GPUs. Among equal nodes, the
        hosts on which a rank failed most recently come last.
        """
        seats = [part.seat for part in self._parts.get(replica, ())]
        seats = seats or [None] * (self._job.ranks // self._job.local_ranks)
        seated = {seat.name for seat in seats if seat is not None}

        def offer(node: _Node) -> Host:
            broken = len(lost.intersection(_gpus(node.report.name, self._job.local_ranks))) if lost else 0
            # A suspect that has been seated again is not swapped out for another's failure.
            suspect = self._records[node.host].suspect and node.report.name not in seated
            return Host(node.report.name, node.report.place, 2 * broken + suspect)

        nodes = list(self._candidates(replica))
        nodes.sort(
            key=lambda node: (
                self._records[node.host].failed_at,
                _natural(node.report.place, node.report.name),
            )
        )
        offers = [offer(node) for node in nodes]
        chosen = place_replica(seats, offers)
        if replica not in self._parts:
            return self._by_node_rank(chosen, offers)
        # A node that has lost its seat, and is needed all the same, gets that seat again.
        needed = {host.name: host for host in chosen if host is not None}
        again = [needed.get(part.node, part.seat) for part in self._parts[replica]]
        offers = [host for host in offers if host.name in needed]
        return self._by_node_rank(place_replica(again, offers), offers)

    def _by_node_rank(self, chosen: list[Host | None], offers: list[Host]) -> list[Host | None]:
        """Give each of ``offers`` the seat that its --node-rank names, and the rest to the ``chosen``."""
        ranks = {self._nodes[host.name].report.node_rank: host for host in offers}
        fixed = {seat: ranks[seat] for seat in range(len(chosen)) if seat in ranks}
        names = {host.name for host in fixed.values()}
        others = (host for host in chosen if host is None or host.name not in names)
        return [fixed[seat] if seat in fixed else next(others) for seat in range(len(chosen))]

    def _say_if_scattered(self, replica: Replica, seats: list[Host | None]) -> None:
        places = Counter(".".join(seat.place) or "no known place" for seat in seats if seat is not None)
        line = hosts_text([f"{place} ({count})" for place, count in places.most_common()], len(places))
        if len(places) > 1 and line != self._spans.get(replica):
            say(f"replica {replica} spans {line}: no single domain has {len(seats)} good hosts free")
        self._spans[replica] = line

    def _unseat(self, part: _Part) -> None:
        part.seat = part.seat and part.seat._replace(name="")
        if part.node in self._nodes:
            self._nodes[part.node].home = None

    def _running(self, replica: Replica) -> list[_Node]:
        names = (part.node for part in self._parts.get(replica, ()) if _alive(part))
        return [self._nodes[name] for name in names if name in self._nodes]

    def _part(self, replica: Replica, position: Position) -> _Part:
        return self._parts[replica][position // self._job.local_ranks]

    def _split(self, life: Assignment, exited: Exited) -> list[_Part]:
        def part_from(first: Position) -> _Part:
            work = msgspec.structs.replace(life, first=first)
            ranks = dict.fromkeys(work.positions, 0)
            return _Part(work, "", self._tick, ranks=ranks, living=len(ranks))

        parts = [part_from(first) for first in range(0, self._job.ranks, self._job.local_ranks)]
        self._lives[life.replica] = exited, {position for part in parts for position in part.ranks}
        return parts

    def _attach(self, part: _Part, node: _Node) -> None:
        part.node = node.report.name
        part.hung_up = False
        part.seat = Host(part.node, node.report.place)
        node.home = part.assignment.replica
        self._busy[part.node] = part

    def _order(self, part: _Part, action: Action) -> None:
        if part.action not in (action, "kill"):
            part.action = action
            part.noticed |= action == "notice"
            part.action_tick = self._tick
            if part.node in self._nodes:
                self._send(self._nodes[part.node])

    def _send(self, node: _Node) -> None:
        part = self._busy.get(node.report.name)
        order = NodeOrder(self._job, self._store_port, None, "run")
        if part is not None:
            order = NodeOrder(
                self._job, self._store_port, part.assignment, part.action, part.signal, part.stops
            )
        elif node.report.pids and (work := node.report.assignment) and self._view.has_returned(work.replica):
            order = NodeOrder(self._job, self._store_port, work, "notice")
        if self._loss is not None and node.report.own_folder:
            order = msgspec.structs.replace(order, loss=self._loss)
        if order != node.sent:
            node.sent = order
            node.connection.send(Frame(order))

    def _give_notice(self, part: _Part, code: FailureCause, reason: str) -> None:
        if part.action == "run":
            part.loss = Failure(reason, code=code)
            say(f"{reason}: replica {part.assignment.replica} leaves it")
            for other in self._parts[part.assignment.replica]:
                self._order(other, "notice")

    # -- hosts ---------------------------------------------------------------------------------

    def _host_of(self, node: str) -> str:
        """Return the name of a node's host. Further nodes on one machine count as hosts NAME#2 and so on."""
        machine = node.partition("/")[0]
        if node in self._hosts:  # it has reconnected
            earlier = [self._hosts[node]]
        else:  # an earlier launcher may have known it
            earlier = [host for host, record in self._records.all.items() if record.node == node]
        names = itertools.chain(earlier, [machine], (f"{machine}#{number}" for number in itertools.count(2)))
        host = next(name for name in names if self._holders.get(name) not in self._nodes)
        if host not in self._holders:
            self._records.joined(host)
        self._hosts[node] = host
        self._holders[host] = node
        return host

    def _excluded(self) -> dict[str, str]:
        """Return the excluded hosts that are connected, each with the reason."""
        return {
            host: record.reason
            for host, record in self._records.all.items()
            if record.excluded_by and self._holders.get(host) in self._nodes
        }

    def _exclude(self, node: str, by: Excluder, reason: str) -> None:
        """Exclude a node's host from the job. If the host is already excluded for failures or hardware, a
        failed health check replaces that reason, so that the host returns once the check passes.
        """
        host = self._hosts[node]
        before = self._records[host].excluded_by
        if not before or (by == "check" and before in ("hardware", "failures")):
            self._records.note(host, node=node, excluded_by=by, reason=short(reason))
            say(f"host {host} is excluded until {RETURNS[by]}: {reason}")

    def _review(self, node: _Node) -> None:
        """Exclude a node's host if its check has failed, or readmit it if the exclusion has lapsed."""
        report = node.report
        record = self._records[node.host]
        is_restarted = record.node != report.name  # each start of a node has a new name
        if report.unfit:
            self._exclude(report.name, "check", report.unfit)
        elif record.excluded_by == "check" or (record.excluded_by == "failures" and is_restarted):
            self._records.note(node.host, excluded_by="", reason="")
            inform(f"host {node.host} is used again")

    # -- reports -------------------------------------------------------------------------------

    def _connected(self, connection: Connection, who: PeerIdentity) -> None:
        reader = ReportReader()
        node: _Node | None = None
        part: _Part | None = None

        def received(message: NodeReport | Advance, payload: object) -> None:
            nonlocal node, part
            if isinstance(message, Advance) and node and part and part.living:
                node.seen_tick = part.seen_tick = self._tick
                part.steps, part.vitals = message.steps, message.vitals
            else:
                report = reader.whole(message)
                self._reported(connection, report)
                node = self._nodes.get(report.name)
                part = self._steady_part(node) if node else None
            if not self._has_batch and len(self._nodes) >= BATCH_NODES:
                self._has_batch = True
                self._loop.soon(self._await_next_batch)

        connection.payloads = 0
        connection.decode, connection.on_message = reader.decode, received

    def _steady_part(self, node: _Node) -> _Part | None:
        """Return what ``node`` runs, unless a repetition of its report could still ask for an action."""
        report, part = node.report, self._busy.get(node.report.name)
        if report.unfit or report.leaving or report.exits:
            return None
        if report.own_folder and report.config != node.noted:
            return None
        return part if part is not None and part.assignment == report.assignment else None

    def _reported(self, connection: Connection, report: NodeReport) -> None:
        node = self._nodes.get(report.name)
        if node is None or node.connection is not connection:
            if refusal := self._misfit(report):
                self._refuse(connection, refusal, ends_job=not self._parts)
                return
            node = self._joined(connection, report)
        node.report = report
        node.seen_tick = self._tick
        if report.own_folder and (refusal := refusal_of_own_folder(self._job, report.name)):
            self._refuse(connection, refusal, ends_job=not any(map(self._view.contributes, self._parts)))
            return
        self._note_own_folder(node)
        self._review(node)
        if (part := self._busy.get(report.name)) is not None:
            was_silent, part.seen_tick = part.seen_tick < self._tick - SILENT_TICKS, self._tick
            if part.assignment == report.assignment:
                part.failed_unheard |= was_silent and any(ended.status for ended in report.exits)
                self._update(part, node)
        self._send(node)

    def _await_next_batch(self) -> None:
        """Let reports collect in their sockets. To wake up for each would cost more than to read it."""
        time.sleep(max(0.0, self._batch_s + BATCH_S - self._loop.now()))
        self._batch_s = self._loop.now()
        self._has_batch = False

    def _note_own_folder(self, node: _Node) -> None:
        report = node.report
        if not (report.own_folder and report.assignment) or report.config == node.noted:
            return
        self.lacks_journals = True
        with contextlib.suppress(OSError):  # its next report has the same
            RUN_FOLDER.unless_stalled(lambda: note_at_launcher(self._job, report.own_folder, report.config))
            node.noted = report.config
            if report.config:
                self._on_config()

    def _look_for_loss(self) -> None:
        if self.lacks_journals and self._loss is None:
            with contextlib.suppress(OSError):
                self._loss = RUN_FOLDER.unless_stalled(lambda: loss_in(Path(self._job.folder, "journals")))
            for node in list(self._nodes.values()) if self._loss is not None else ():
                self._send(node)

    def _misfit(self, report: NodeReport) -> str:
        """Return why a node's torchrun line describes another job than the launcher's, or ""."""
        line = self._job.torchrun
        if line is not None and report.shared not in ("", line.shared):
            return f"node {report.name} has {report.shared}, and the first {line.shared}: give all the same"
        # Later, it replaces a host that is lost. A Trainer takes any seat, as in release 0.4.
        if report.node_rank is not None and not self._parts and self._job.is_plain:
            for name, other in self._nodes.items():
                if other.report.node_rank == report.node_rank and name != report.name:
                    return f"nodes {name} and {report.name} have --node-rank {report.node_rank}: change one"
        return ""

    def _refuse(self, connection: Connection, refusal: str, ends_job: bool) -> None:
        """Send a node away. If that ``ends_job``, send all away, and raise ConfigError from the loop."""

        def give_up() -> None:
            raise ConfigError(refusal)

        connection.send(Frame(JobOver(2, refusal)))
        if ends_job and self._finished is None:
            self.finish(2, lambda: self._loop.soon(give_up))

    def _joined(self, connection: Connection, report: NodeReport) -> _Node:
        if report.name in self._nodes:
            self._nodes.pop(report.name).connection.close()
        host = self._host_of(report.name)
        node = self._nodes[report.name] = _Node(connection, report, host, self._tick, self._tick)
        self._joined_tick = self._tick
        self._first_ticks.setdefault(report.name, self._tick)
        self._free_at[report.place] += 1
        connection.on_lost = lambda reason: self._disconnected(node, reason)
        # The node may run ranks already: it has reconnected, or an earlier launcher has started them.
        running = report.assignment
        if running is None or running.count != self._job.local_ranks:
            return node
        if running.replica not in self._parts and self._view.adopts and (exited := self._adopt(running)):
            self._parts[running.replica] = self._split(running, exited)
        seat = running.first // running.count
        for part in self._parts.get(running.replica, [])[seat : seat + 1]:
            if part.assignment == running and _alive(part):
                # A node counts once, or one with a bad link could put off the loss of another for ever.
                if (not part.node or self._is_silent(part)) and report.name not in self._returned:
                    self._returned.add(report.name)
                    self._returned_tick = self._tick
                self._attach(part, node)
        return node

    def _update(self, part: _Part, node: _Node) -> None:
        report = node.report
        part.steps, part.vitals = report.steps, report.vitals
        for position, pid in report.pids.items():
            part.ranks[position] = pid
        if report.leaving:
            self._give_notice(part, FailureCause.PREEMPTED, f"node {report.name} got SIGTERM")
        for ended in report.exits:
            if report.unfit and not part.ranks[ended.position]:  # it never started
                part.is_lost = True
                part.loss = Failure("", code=FailureCause.EXCLUDED_HOST)
            if ended.status and part.action == "run" and part.assignment.replica not in self._failed:
                # A dead node reports no failure, and its peers fail instead.
                for other in self._parts[part.assignment.replica]:
                    if _alive(other) and other.node not in self._nodes:
                        self._give_up(other)
            self._exited(part, ended)

    def _exited(self, part: _Part, ended: RankExit) -> None:
        if ended.position not in part.exits:
            part.exits[ended.position] = ended
            part.living -= 1
            if ended.status:
                self._failed.add(part.assignment.replica)
            if not _alive(part):
                self._busy.pop(part.node, None)
            exited, living = self._lives[part.assignment.replica]
            living.discard(ended.position)
            exited(ended, not living)

    def _disconnected(self, node: _Node, reason: str) -> None:
        if self._nodes.get(node.report.name) is not node:
            return
        del self._nodes[node.report.name]
        if (part := self._busy.get(node.report.name)) is not None:
            part.hung_up = self._tick - node.seen_tick <= SILENT_TICKS // 3  # sooner than any timeout
        if self._finished is None:
            say(f"node {node.report.name} is gone: {reason}")
        elif not self._nodes:
            self._finished()

    def _check(self) -> None:
        self._tick += 1
        self._loop.after(HEARTBEAT_S, self._check)
        long_ago = self._tick - SILENT_TICKS
        self._records.store_joined()
        self._records.refresh()
        self._look_for_loss()
        for host in self._excluded():
            if (name := self._holders[host]) in self._busy and self._records[host].excluded_by == "operator":
                reason = f"an operator has excluded host {host}"
                self._give_notice(self._busy[name], FailureCause.EXCLUDED_HOST, reason)
        for name, node in self._nodes.items():
            if self._tick - node.joined_tick < JOIN_TICKS and not node.report.pids:
                # A new node imports torch, which holds its interpreter's lock while the libraries load.
                if name in self._busy:
                    self._busy[name].seen_tick = self._tick
                if node.seen_tick < long_ago:
                    node.silent_tick = self._tick
            elif node.seen_tick < long_ago:
                node.connection.lose(f"silent for {SILENT_TICKS * HEARTBEAT_S:g} s")
        # A spare that has been heard all the while shows that the launcher itself is not cut off.
        recently = self._tick - SILENT_TICKS // 3
        free = self._count_free()
        self._warm_spares(free)
        spares = sum(
            max(node.joined_tick, node.silent_tick) <= long_ago and node.seen_tick >= recently
            for node in free
        )
        alive = [part for parts in self._parts.values() for part in parts if part.living]
        self._replace_cut_off(alive, free)
        # A preempted replica cannot save while it takes a dead one for a holder that stays.
        preempted = {part.assignment.replica for part in alive if part.action == "notice"}
        silent = {part.assignment.replica for part in alive if self._is_silent(part)}
        is_urgent = any(map(self._view.contributes, preempted - silent))
        if not silent:
            self._returned.clear()
        for part in alive:
            if part.action == "kill" and (part.node not in self._nodes or part.action_tick < long_ago):
                self._give_up(part)
            elif part.seen_tick < long_ago and self._is_lost(part, spares, is_urgent, silent):
                spares -= 1
                self._give_up(part, self._silence_limit(part, silent))

    def _replace_cut_off(self, alive: list[_Part], free: list[_Node]) -> None:
        """Carry out the decisions of ``CutOffHosts``."""
        running = {part.assignment.replica for part in alive if part.action == "run"}
        for replica in filter(self._commits, running):
            self._cut_off.trained(replica)
            self._acquittals.pop(replica, None)
        cut_off = [part for part in alive if part.vitals.is_cut_off and not self._is_silent(part)]
        if not cut_off:
            return
        training = set(filter(self._view.contributes, running)) - {
            part.assignment.replica for part in cut_off
        }
        spares = sum(node.home is None and not self._records[node.host].suspect for node in free)
        spares -= sum(part.action != "run" for part in cut_off)  # these are about to take one
        for part in [part for part in cut_off if part.action == "run"]:
            replica, seat = part.assignment.replica, part.assignment.first
            acquittals = self._acquittals.setdefault(replica, {}).setdefault(seat, [])
            remedy = self._cut_off.judge(replica, seat, training, len(running), spares, self._loop.now())
            if remedy is Remedy.REPLACE:
                spares -= 1
                acquittals.append(self._leave_cut_off(part))
            while remedy is Remedy.ACQUIT and acquittals:
                acquittals.pop()()

    def _leave_cut_off(self, part: _Part) -> Callable[[], None]:
        """Blame the host of ``part``, and restart its replica. Return a function that withdraws the blame."""
        host = self._hosts[part.node]
        was_suspect = self._records[host].suspect
        reason = f"the all-reduce keeps failing on host {host} (check its NICs and cables)"
        self._records.failed(host, part.node, reason, suspect=True)
        failed_at = self._records[host].failed_at

        def end_suspicion() -> None:
            if self._records[host].failed_at == failed_at and not was_suspect:
                self._records.note(host, suspect=False)

        self._loop.after(SUSPECT_S, end_suspicion)
        self._unseat(part)
        self._give_notice(part, FailureCause.DEAD_NIC, reason)
        return functools.partial(self._withdraw, host, was_suspect)

    def _commits(self, replica: Replica) -> bool:
        return self._view.commits(replica, self._loop.now())

    def _grace_s(self, replica: Replica, silent: Collection[Replica], is_heard: bool) -> float:
        return self._view.supervisor.grace_s(replica, silent, is_heard, self._view.config.timeouts)

    def _is_silent(self, part: _Part) -> bool:
        return part.seen_tick < self._tick - SILENT_TICKS // 3

    def _is_lost(self, part: _Part, spares: int, is_urgent: bool, silent: Collection[Replica]) -> bool:
        replica = part.assignment.replica
        if self._tick - self._returned_tick <= SILENT_TICKS and not is_urgent:
            return False  # others are still reconnecting, so it may only wait for its turn
        is_dead = part.hung_up or self._has_successor(part)
        if self._commits(replica) or not (spares > 0 or is_urgent or is_dead):
            return False
        if spares > 0 and is_dead:
            return True
        parts = list(filter(_alive, self._parts[replica]))
        lacking = sum(map(self._is_silent, parts))
        grace_s = self._grace_s(replica, silent, lacking < len(parts))
        if grace_s and spares < lacking and not (is_urgent or is_dead):
            return False
        return (self._tick - part.seen_tick) * HEARTBEAT_S > grace_s

    def _silence_limit(self, part: _Part, silent: Collection[Replica]) -> Limit:
        """Return the longest deadline that a silent node has missed."""
        replica = part.assignment.replica
        is_heard = not all(map(self._is_silent, filter(_alive, self._parts[replica])))
        grace_s = self._grace_s(replica, silent, is_heard)
        if SILENT_TICKS < grace_s / HEARTBEAT_S < self._tick - part.seen_tick:
            return Limit("timeouts.rollback_grace", grace_s)
        return Limit("", SILENT_TICKS * HEARTBEAT_S)

    def _has_successor(self, part: _Part) -> bool:
        """Whether a node has started on the machine of a silent one, and has been heard for long enough that
        the old one would have reconnected. The machine has then been rebooted."""
        machine = part.node.partition("/")[0] + "/"
        for name, first_tick in reversed(self._first_ticks.items()):
            if first_tick <= part.seen_tick:
                break
            node = self._nodes.get(name)
            if node and name.startswith(machine) and node.seen_tick - node.joined_tick > SILENT_TICKS:
                return True
        return False

    def _warm_spares(self, free: list[_Node]) -> None:
        """Have spares copy compile caches. A spare may get any seat, and pipeline stages compile different
        graphs, so each copy is from another host."""
        training = [parts for replica, parts in self._parts.items() if self._commits(replica)]
        spares = (node for node in free if node.home is None and node.report.caches) if training else ()
        due = heapq.nsmallest(COPIES_A_TICK, spares, key=lambda node: node.copy_tick)
        for turn, spare in enumerate(node for node in due if node.copy_tick <= self._tick):
            parts = training[(self._tick + turn) % len(training)]
            source = self._nodes.get(parts[int(spare.copies * GOLDEN % 1 * len(parts))].node)
            if source is not None and source.report.caches is not None:
                spare.connection.send(Frame(CopyCaches(source.report.caches)))
            spare.copy_tick = self._tick + min(1 << min(spare.copies, 8), COPY_TICKS)
            spare.copies += 1

    def _give_up(self, part: _Part, limit: Limit | None = None) -> None:
        error = f"node {part.node or '(unknown)'} does not answer"
        node = self._nodes.get(part.node)  # one that this tick has dropped is removed only at the turn's end
        if node is not None and node.connection.open:
            say(f"ranks on node {part.node} do not end: the node is not used until they do")
            self._unseat(part)
        elif part.loss is None:
            part.loss = Failure(error, code=FailureCause.LOST_HOST, limit=limit)
        part.is_lost = part.is_given_up = True
        for position in part.ranks:
            self._exited(part, RankExit(position, -signal.SIGKILL, error))


def _gpu(node: str, index: int) -> str:
    """Return an identifier for GPU ``index`` of ``node``. It changes when the node's agent is restarted, so
    GPUs that were recorded as lost then count as repaired."""
    return f"{node.replace('/', '-')}-gpu{index}"


@functools.lru_cache(maxsize=1 << 16)
def _gpus(node: str, count: int) -> tuple[str, ...]:
    return tuple(_gpu(node, index) for index in range(count))


@functools.lru_cache(maxsize=1 << 16)
def _natural(place: Place, node: str) -> list[str]:
    """Return a key that orders nodes by place and name, with gpu-9 before gpu-10."""
    return [re.sub(r"\d+", lambda digits: digits[0].zfill(12), name) for name in (*place, node)]


def _alive(part: _Part) -> bool:
    return part.living > 0

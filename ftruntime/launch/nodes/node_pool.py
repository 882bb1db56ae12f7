"""Serves the launcher's nodes: it reads their reports, sends their orders, and carries out what placement,
liveness and blame decide.

    event                                 reaction
    ------------------------------------  -------------------------------------------------------------
    a rank fails while a node is gone     the ranks of that node count as the first to fail
    a node receives SIGTERM               all ranks of its replica get SIGTERM
    a host is excluded, or cut off        the same, and a spare replaces it
    killed ranks do not end               they count as gone, and their node is not used until they are
    a node runs a life that is unknown    a restarted launcher adopts the newest life; others are killed
    a life that was given up trains on    it gets SIGTERM, and saves what only it holds
"""

import contextlib
import time
from collections.abc import Callable
from pathlib import Path
from signal import SIGKILL
from typing import Final

from msgspec.structs import replace

from ftruntime.checkpoints.stalled_disk import RUN_FOLDER
from ftruntime.health.failure_causes import FailureCause, Limit
from ftruntime.health.heartbeat import Vitals
from ftruntime.health.step_count import StepCount, merged
from ftruntime.launch.hosts import Assignment, Exited, Hosts, LifeReport, RankExit, RankReport, Signal
from ftruntime.launch.ranks.local_ranks import JobSpec
from ftruntime.launch.ranks.processes import rank_of
from ftruntime.launch.rules.failure import Failure
from ftruntime.launch.rules.job_view import JobView
from ftruntime.launch.rules.supervisor import FINAL, ProcessState
from ftruntime.observe import say
from ftruntime.observe._uncheckable import Loss, loss_in
from ftruntime.observe.report import host_name
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import Position, Replica, Step
from ftruntime.wire import Connection, Endpoint, Frame, Handlers, Listener, Loop, PeerIdentity

from ._fleet import Fleet, Joined, Part
from ._host_blame import HostBlame
from ._liveness import Liveness
from ._placement import Placement, Seats, gpus_of
from ._report_reader import Advance, ReportReader, decode_report
from .host_records import HostRecords
from .node_messages import HEARTBEAT_S, Action, CopyCaches, JobOver, NodeOrder, NodeReport
from .own_folder import note_at_launcher, refusal_of_own_folder

BATCH_NODES: Final = 1024  # from so many nodes on, their reports are read in batches
BATCH_S: Final = 0.01  # between two batches, and so the most by which one delays any event
FINISH_S: Final = 3.0  # how long nodes may take to disconnect at the end of the job


class NodePool(Hosts):
    """Listens for nodes at the address ``at``, and runs the replicas of ``job`` on them. Raises OSError.

    store_port:  the port of the store on this host, or 0 if ``job.store`` is elsewhere
    adopt:       offers the launcher ranks that an earlier one has started (``Launcher.adopt``)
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
        adopt: Callable[[Assignment], Exited | None],
        on_config: Callable[[], object] = lambda: None,
        identity: PeerIdentity | None = None,
    ) -> None:
        self._loop = loop
        self._job = job
        self._store_port = store_port
        self._view = view
        self._adopt = adopt
        self._on_config = on_config
        self._fleet = fleet = Fleet(job, HostRecords(Path(job.folder)))
        self._placement = Placement(fleet)
        self._liveness = Liveness(fleet, view)
        self._blame = HostBlame(loop, fleet, view)
        self._reserved: Seats = []
        self._failed: set[Replica] = set()  # replicas in whose newest life a rank has failed
        self._loss: Loss | None = None  # why nobody can read them
        self._batch_s = 0.0  # when the loop last began to read a batch
        self._has_batch = False  # in this turn of the loop
        self._gpu_users: dict[tuple[str, str], str] = {}  # the last node with ranks, by machine and GPU
        self._has_shared_gpus = False
        self._is_finished = False
        self._refusal = ""  # of a node without which the job cannot begin
        who = identity or PeerIdentity("launcher", job.name)
        self._listener = Listener(loop, at.host, at.port, token, lambda: who, decode_report, self._connected)
        self.endpoint = self._listener.endpoint
        loop.after(HEARTBEAT_S, self._tick)

    # -- for the launcher ----------------------------------------------------------------------

    def prepare(self, replica: Replica, then: Callable[[], object]) -> None:
        then()  # each node ends leftover processes itself before it starts ranks

    def reserve(self, replica: Replica, missing: tuple[Position, ...], lost: frozenset[str]) -> str:
        if self._liveness.may_still_run(replica):
            return "waits for nodes that may still be running it"
        seats = self._placement.reserve(self._view[replica], bool(missing), lost)
        if isinstance(seats, str):
            return seats
        if line := self._placement.span(replica, seats):
            say(line)
        self._reserved = seats
        return ""

    def start(self, work: Assignment, exited: Exited) -> None:
        fleet, count = self._fleet, self._job.local_ranks
        nodes = {index: fleet.nodes[seat.name] for index, seat in enumerate(self._reserved) if seat}
        fleet.records.store_joined()
        meeting = nodes[work.positions[0] // count].report.meeting
        # If most nodes share a domain, the median lies in it, wherever a few spares come from.
        place = sorted(node.report.place for node in nodes.values())[len(nodes) // 2]
        parts = self._split(replace(work, count=count, meeting=meeting, place=place), exited)
        fleet.release(work.replica)
        for index, node in nodes.items():
            if parts[index].pids:
                fleet.seat(parts[index], node)
                self._send(node)
                self._warn_of_shared_gpus(node)
        self._placement.count_free()

    def _split(self, life: Assignment, exited: Exited) -> list[Part]:
        parts = self._fleet.parts[life.replica] = []
        for first in range(0, self._job.ranks, self._job.local_ranks):
            work = replace(life, first=first)
            pids = dict.fromkeys(work.positions, 0)
            parts.append(Part(work, exited, self._fleet.tick, pids, len(pids)))
        self._failed.discard(life.replica)
        return parts

    def _warn_of_shared_gpus(self, node: Joined) -> None:
        """Warn, once in a launch, if the new ranks of ``node`` take GPUs on which another node runs ranks."""
        fleet, name, machine = self._fleet, node.name, node.name.partition("/")[0]
        for gpu in () if self._has_shared_gpus else node.report.gpus[: self._job.local_ranks]:
            other, self._gpu_users[machine, gpu] = self._gpu_users.get((machine, gpu), name), name
            part = fleet.busy.get(other) if other != name and other in fleet.nodes else None
            if part and not self._liveness.is_silent(part):
                self._has_shared_gpus = True
                say(
                    f"nodes {other} and {name} run ranks on the same GPUs of host {machine}: start one node "
                    "on each host, as with srun --ntasks-per-node=1, or show each node only its own GPUs"
                )
                return

    def signal(self, replica: Replica, signal: Signal, number: int = 0) -> None:
        for part in self._fleet.parts.get(replica, ()):
            if signal == "save":
                part.stops += 1
                if part.living and part.node in self._fleet.nodes:
                    self._send(self._fleet.nodes[part.node])
            elif signal == "interrupt":
                if part.action == "run":  # a second signal would disturb the save that the first has begun
                    part.signal = number
                    self._order(part, signal)
            elif part.living or signal == "kill":
                self._order(part, signal)

    def report(self, replica: Replica, life: int) -> LifeReport:
        parts = [part for part in self._fleet.parts.get(replica, ()) if part.assignment.life == life]
        ranks = {}
        for part in parts:
            host = part.node.partition("/")[0] or host_name()
            for position, pid in part.pids.items():
                ended = part.exits.get(position)
                ranks[position] = RankReport(rank_of(position), host, part.node, pid, part.is_given_up, ended)
        if loss := next((part.loss for part in parts if part.loss), None):
            alike = [part for part in parts if part.loss and part.loss.code is loss.code]
            loss = loss._replace(named=tuple(position for part in alike for position in part.pids))
        return LifeReport(ranks, any(part.noticed or part.is_lost for part in parts), loss)

    def vitals(self, replica: Replica) -> Vitals:
        return self._liveness.vitals(replica)

    def steps(self, replica: Replica) -> StepCount:
        return merged(part.steps for part in self._fleet.parts.get(replica, ()))

    def computes(self, replica: Replica) -> bool:
        return any(node.report.computes for node in self._fleet.running(replica))

    def exclude(self, node: str, reason: str) -> None:
        self._blame.exclude(node, "failures", reason)

    def blame(self, replica: Replica, failure: Failure) -> None:
        self._blame.blame(replica, failure)

    def clear_blame(self, passed: Step | None = None) -> None:
        self._blame.clear(passed)

    def release(self, replica: Replica, state: ProcessState) -> None:
        if state in FINAL:
            self._fleet.release(replica)

    def gpu(self, replica: Replica, position: Position) -> str:
        node, count = self._fleet.part(replica, position).node, self._job.local_ranks
        return gpus_of(node, count)[position % count] if node in self._fleet.nodes else ""

    def next_gpus(self, replica: Replica, lost: frozenset[str]) -> list[str]:
        return self._placement.next_gpus(replica, lost)

    def nodes_of(self, replica: Replica) -> list[str]:
        return self._fleet.nodes_of(replica)

    def spares(self) -> tuple[list[str], dict[str, str]]:
        return sorted(node.name for node in self._fleet.free() if node.home is None), self._fleet.excluded()

    def hung_up(self) -> list[Replica]:
        # A node that ends kills its ranks first, whereas those of a silent one may live on.
        alive = {replica: self._fleet.alive(replica) for replica in self._fleet.parts}
        return [replica for replica, parts in alive.items() if parts and all(part.hung_up for part in parts)]

    def finish(self, status: int) -> None:
        self._is_finished = True
        self._listener.close()
        for node in self._fleet.nodes.values():
            node.connection.send(Frame(JobOver(status)))
        self._loop.after(FINISH_S if self._fleet.nodes else 0.0, self._stop)

    def _stop(self) -> None:
        if self._refusal:
            raise ConfigError(self._refusal)
        self._loop.stop()

    def close(self) -> None:
        self._listener.close()
        self._fleet.records.store_joined()
        for node in self._fleet.nodes.values():
            node.connection.close()

    # -- orders --------------------------------------------------------------------------------

    def _order(self, part: Part, action: Action) -> None:
        if part.action not in (action, "kill"):
            part.action, part.action_tick = action, self._fleet.tick
            part.noticed |= action == "notice"
            if part.node in self._fleet.nodes:
                self._send(self._fleet.nodes[part.node])

    def _send(self, node: Joined) -> None:
        order = NodeOrder(self._job, self._store_port, None, "run")
        if (part := self._fleet.busy.get(node.name)) is not None:
            order = NodeOrder(
                self._job, self._store_port, part.assignment, part.action, part.signal, part.stops
            )
        elif node.report.pids and (work := node.report.assignment) and self._view.has_returned(work.replica):
            order = NodeOrder(self._job, self._store_port, work, "notice")
        if self._loss is not None and node.report.own_folder:
            order = replace(order, loss=self._loss)
        if order != node.sent:
            node.sent = order
            node.connection.send(Frame(order))

    def _give_notice(self, part: Part, code: FailureCause, reason: str) -> None:
        if part.action == "run":
            part.loss = Failure(reason, code=code)
            say(f"{reason}: replica {part.replica} leaves it")
            for other in self._fleet.parts[part.replica]:
                self._order(other, "notice")

    def _refuse(self, connection: Connection, refusal: str, ends_job: bool) -> None:
        """Send a node away. If that ``ends_job``, send all away, and raise ConfigError from the loop."""
        connection.send(Frame(JobOver(2, refusal)))
        if ends_job and not self._is_finished:
            self._refusal = refusal
            self.finish(2)

    # -- reports -------------------------------------------------------------------------------

    def _connected(self, connection: Connection, who: PeerIdentity) -> Handlers:
        fleet, reader = self._fleet, ReportReader()
        node: Joined | None = None
        part: Part | None = None

        def received(message: NodeReport | Advance, payload: object) -> None:
            nonlocal node, part
            if isinstance(message, Advance) and node and part and part.living:
                node.seen_tick = part.seen_tick = fleet.tick
                part.steps, part.vitals = message.steps, message.vitals
            else:
                report = reader.whole(message)
                self._reported(connection, report)
                node = fleet.nodes.get(report.name)
                part = self._steady_part(node) if node else None
            if not self._has_batch and len(fleet.nodes) >= BATCH_NODES:
                self._has_batch = True
                self._loop.soon(self._await_next_batch)

        def lost(reason: str) -> None:
            if node and node.connection is connection:  # or it was refused under the name of another
                self._disconnected(node, reason)

        return Handlers(received, lost, reader.decode)

    def _steady_part(self, node: Joined) -> Part | None:
        """Return what ``node`` runs, unless a repetition of its report could still ask for an action."""
        report, part = node.report, self._fleet.busy.get(node.name)
        has_new_config = report.own_folder and report.config != node.noted
        if report.unfit or report.leaving or report.exits or has_new_config:
            return None
        return part if part is not None and part.assignment == report.assignment else None

    def _await_next_batch(self) -> None:
        """Let reports collect in their sockets. To wake up for each would cost more than to read it."""
        time.sleep(max(0.0, self._batch_s + BATCH_S - self._loop.now()))
        self._batch_s = self._loop.now()
        self._has_batch = False

    def _reported(self, connection: Connection, report: NodeReport) -> None:
        fleet = self._fleet
        node = fleet.nodes.get(report.name)
        if node is None or node.connection is not connection:
            if refusal := self._misfit(report):
                self._refuse(connection, refusal, ends_job=not fleet.parts)
                return
            node = self._joined(connection, report)
        node.report, node.seen_tick = report, fleet.tick
        if report.own_folder and (refusal := refusal_of_own_folder(self._job, report.name)):
            self._refuse(connection, refusal, ends_job=not any(map(self._view.contributes, fleet.parts)))
            return
        self._note_own_folder(node)
        self._blame.review(node)
        if (part := fleet.busy.get(report.name)) is not None:
            was_silent, part.seen_tick = self._liveness.is_long_silent(part), fleet.tick
            if part.assignment == report.assignment:
                part.failed_unheard |= was_silent and any(ended.status for ended in report.exits)
                self._update(part, report)
        self._send(node)

    def _misfit(self, report: NodeReport) -> str:
        """Return why a node's torchrun line describes another job than the launcher's, or ""."""
        line = self._job.torchrun
        if line is not None and report.shared not in ("", line.shared):
            return f"node {report.name} has {report.shared}, and the first {line.shared}: give all the same"
        # Later, it replaces a host that is lost. A Trainer takes any seat.
        if report.node_rank is not None and not self._fleet.parts and self._job.is_plain:
            for name, other in self._fleet.nodes.items():
                if other.report.node_rank == report.node_rank and name != report.name:
                    return f"nodes {name} and {report.name} have --node-rank {report.node_rank}: change one"
        return ""

    def _joined(self, connection: Connection, report: NodeReport) -> Joined:
        fleet, name = self._fleet, report.name
        if name in fleet.nodes:
            fleet.nodes.pop(name).connection.close()
        host = self._blame.host_of(name)
        node = fleet.nodes[name] = Joined(name, connection, report, host, fleet.tick, fleet.tick)
        self._placement.joined(node)
        # The node may run ranks already: it has reconnected, or an earlier launcher has started them.
        work, part = report.assignment, None
        if work is not None and work.count == self._job.local_ranks:
            if work.replica not in fleet.parts and self._view.adopts and (exited := self._adopt(work)):
                self._split(work, exited)
            seat = work.first // work.count
            parts = fleet.parts.get(work.replica, [])[seat : seat + 1]
            part = next((part for part in parts if part.assignment == work and part.living), None)
        self._liveness.joined(node, part)
        if part is not None:
            fleet.seat(part, node)
        return node

    def _note_own_folder(self, node: Joined) -> None:
        report = node.report
        if not (report.own_folder and report.assignment) or report.config == node.noted:
            return
        self.lacks_journals = True
        with contextlib.suppress(OSError):  # its next report has the same
            RUN_FOLDER.unless_stalled(lambda: note_at_launcher(self._job, report.own_folder, report.config))
            node.noted = report.config
            if report.config:
                self._on_config()

    def _update(self, part: Part, report: NodeReport) -> None:
        part.steps, part.vitals = report.steps, report.vitals
        part.pids |= report.pids
        if report.leaving:
            self._give_notice(part, FailureCause.PREEMPTED, f"node {report.name} got SIGTERM")
        for ended in report.exits:
            if report.unfit and not part.pids[ended.position]:  # it never started
                part.is_lost, part.loss = True, Failure("", code=FailureCause.EXCLUDED_HOST)
            if ended.status and part.action == "run" and part.replica not in self._failed:
                # A dead node reports no failure, and its peers, which fail instead, would get the blame.
                for other in self._fleet.alive(part.replica):
                    if other.node not in self._fleet.nodes:
                        self._give_up(other)
            self._exited(part, ended)

    def _exited(self, part: Part, ended: RankExit) -> None:
        if ended.position not in part.exits:
            part.exits[ended.position] = ended
            part.living -= 1
            if ended.status:
                self._failed.add(part.replica)
            if not part.living:
                self._fleet.busy.pop(part.node, None)
            others = reversed(self._fleet.parts[part.replica])  # the last that were killed end last
            part.exited(ended, not (part.living or any(other.living for other in others)))

    def _disconnected(self, node: Joined, reason: str) -> None:
        fleet = self._fleet
        if fleet.nodes.get(node.name) is not node:
            return
        del fleet.nodes[node.name]
        if (part := fleet.busy.get(node.name)) is not None:
            part.hung_up = not self._liveness.is_silent(node)  # sooner than any timeout
        if not self._is_finished:
            say(f"node {node.name} is gone: {reason}")
        elif not fleet.nodes:
            self._stop()

    # -- once a second -------------------------------------------------------------------------

    def _tick(self) -> None:
        fleet, liveness, now = self._fleet, self._liveness, self._loop.now
        fleet.tick += 1
        self._loop.after(HEARTBEAT_S, self._tick)
        fleet.records.store_joined()
        fleet.records.refresh()
        self._look_for_loss()
        for host in fleet.excluded():
            part = fleet.busy.get(fleet.holders[host])
            if part is not None and fleet.records[host].excluded_by == "operator":
                self._give_notice(part, FailureCause.EXCLUDED_HOST, f"an operator has excluded host {host}")
        for node, reason in liveness.silent_nodes():
            node.connection.lose(reason)
        free = self._placement.count_free()
        training = [parts for replica, parts in fleet.parts.items() if self._view.commits(replica, now())]
        for spare, source in self._placement.cache_copies(free, training):
            spare.connection.send(Frame(CopyCaches(source)))
        alive = [part for parts in fleet.parts.values() for part in parts if part.living]
        cut_off = [part for part in alive if part.vitals.is_cut_off and not liveness.is_silent(part)]
        for part, reason in self._blame.cut_off(alive, cut_off, free):
            self._give_notice(part, FailureCause.DEAD_NIC, reason)
        for part, limit in liveness.lost_parts(alive, free, now()):
            self._give_up(part, limit)

    def _look_for_loss(self) -> None:
        if self.lacks_journals and self._loss is None:
            with contextlib.suppress(OSError):
                self._loss = RUN_FOLDER.unless_stalled(lambda: loss_in(Path(self._job.folder, "journals")))
            for node in list(self._fleet.nodes.values()) if self._loss is not None else ():
                self._send(node)

    def _give_up(self, part: Part, limit: Limit | None = None) -> None:
        error = f"node {part.node or '(unknown)'} does not answer"
        node = self._fleet.nodes.get(part.node)  # one that this tick has dropped is removed at the turn's end
        if node is not None and node.connection.open:
            say(f"ranks on node {part.node} do not end: the node is not used until they do")
            self._fleet.unseat(part)
        elif part.loss is None:
            part.loss = Failure(error, code=FailureCause.LOST_HOST, limit=limit)
        part.is_lost = part.is_given_up = True
        for position in part.pids:
            self._exited(part, RankExit(position, -SIGKILL, error))

"""``fthsdp node``: runs the ranks that a launcher assigns to this host, or waits as a spare.

Ranks end with this process. They do not end with the launcher: a restarted launcher adopts them. A launcher
of a later term (``launch/terms.py``) cannot, so they save and exit when this node meets one.
"""

import contextlib
import math
import os
import re
import secrets
import signal
import socket
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from ftruntime import wire
from ftruntime.driver.process import AGAIN
from ftruntime.health.failure_record import JOB_REFUSED, FailureRecord
from ftruntime.health.heartbeat import Vitals
from ftruntime.health.limits import HANG_S, compile_cache_bytes, hang_seconds, notice_seconds
from ftruntime.health.step_count import StepCount
from ftruntime.launch.hosts import Assignment, RankExit
from ftruntime.launch.ranks.error_output import ErrorOutput
from ftruntime.launch.ranks.families import Families
from ftruntime.launch.ranks.host_check import HostCheck
from ftruntime.launch.ranks.local_host import LocalHost
from ftruntime.launch.ranks.local_ranks import JobSpec, StartRank, check_script, job_variables, starter_of
from ftruntime.launch.ranks.locality import gpu_cores, own_place, visible_gpus
from ftruntime.launch.ranks.meeting import MeetingPoint
from ftruntime.launch.ranks.processes import Process, kill_all, rank_of, watch
from ftruntime.launch.ranks.signals import after_last_save
from ftruntime.launch.ranks.torchrun import RankLogs, Torchrun
from ftruntime.launch.ranks.warm_ranks import WarmRanks
from ftruntime.launch.resume import judge_on_node
from ftruntime.launch.rules.join_deadline import LOOKS
from ftruntime.observe import inform, say, say_error
from ftruntime.observe._uncheckable import copy_loss
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import Position
from ftruntime.system.file_limit import raise_file_limit
from ftruntime.wire.gate import Sponsor
from ftruntime.wire.handshake import is_refusal
from ftruntime.wire.interface import local_address

from .compile_caches import CompileCaches, cache_folders
from .node_messages import HEARTBEAT_S, CopyCaches, JobOver, NodeOrder, NodeReport
from .own_folder import forget_config, own_folder, read_config, refusal_of_own_folder

SILENT_S: Final = 10.0  # the node reconnects if the launcher's host acknowledges nothing for this long
REPEAT_S: Final = 10.0  # interval between messages about an unreachable launcher
CHECK_S: Final = 30.0  # interval between the checks of an idle host
SUCCESSOR_S: Final = 5.0  # interval between looks for a later launcher under the same name
DIALS_PER_S: Final = 50  # for that, by all nodes without a leader; a leader makes its whole replica save
_decode = wire.decoder(NodeOrder, CopyCaches, JobOver)


class Site(NamedTuple):
    """The options of ``fthsdp node`` that describe its machine."""

    host: str = ""
    place: str = ""
    check: str = ""


class Node:
    """The agent on one host: it starts, watches and ends the ranks that the launcher assigns to it.

    When it is done, it sets ``status`` to the exit status and stops ``loop``. Bad settings raise ConfigError,
    from the constructor or from the running loop.

    interface:  the network interface on which ranks listen; "" means the one that reaches the launcher
    start_rank: starts the process of a rank; by default it is forked from a warm process
    line:       this host's torchrun line, which takes the place of the launcher's
    """

    def __init__(
        self,
        loop: wire.Loop,
        launcher: wire.Endpoint,
        token: str,
        job: str,
        command: Sequence[str],
        site: Site,
        interface: str = "",
        start_rank: StartRank | None = None,
        line: Torchrun | None = None,
    ) -> None:
        check_script(command, line)
        host, place, check = site
        self._line = line
        self._master_port = line.master.port if line and line.master and line.node_rank == 0 else 0
        self._logs: RankLogs | None = None
        if host and not re.fullmatch(r"[\w.-]{1,200}", host, re.ASCII):
            raise ConfigError(f"--host {host!r} is no name of a host: use letters, digits, dots and dashes")
        self._place = own_place(place)
        gpu_cores()  # asks nvidia-smi now, which takes too long for the loop
        self._gpus = visible_gpus()
        raise_file_limit()  # a meeting point takes three descriptors for each client
        self._key = wire.checked_token(token)
        self._loop = loop
        self._launcher = launcher
        self._token = token
        self._command = command
        self._who = wire.PeerIdentity("node", job)
        self._warm = WarmRanks(loop, command, start_rank or starter_of(line))
        self._address = local_address(interface) if interface else ""
        self._hang_s = hang_seconds()
        self._notice_s = notice_seconds()
        self.name = f"{host or socket.gethostname()}/{os.getpid()}/{secrets.token_hex(2)}"
        self.status = 1
        self._connection: wire.Connection | None = None
        self._term = wire.PeerIdentity("launcher", job)  # the launcher that it has followed last
        self._own_folder: str | None = None  # known from that launcher's first order on; "" if it has none
        self._contact_at = self._warn_at = self._reported_at = loop.now()
        self._meeting: MeetingPoint | None = None  # the TCPStore of the present assignment
        self._next_meeting: MeetingPoint | None = None
        self._sponsor: Sponsor | None = None  # admits this node's ranks to the TCPStore of another node
        self._errors: ErrorOutput | None = None
        self._shares_caches = compile_cache_bytes() > 0
        self._caches: CompileCaches | None = None
        self._order: NodeOrder | None = None
        self._assignment: Assignment | None = None
        self._alive: dict[Position, Process] = {}
        self._exits: list[RankExit] = []
        self._host: LocalHost | None = None  # runs the ranks of the present assignment
        self._vitals = Vitals()
        self._unchanged_s = self._unchanged_at_join_s = 0.0  # of the vitals
        self._stops = 0  # that the ranks were told of
        self._interrupted: Assignment | None = None  # the newest one whose ranks have got a signal
        self._has_succeeded = False  # the script has, here; what it has started may run on
        self._started: Assignment | None = None  # the newest one that had ranks
        self._leaving = False
        self._families = Families(loop)
        self._computes = True
        if self._hang_s < math.inf:
            self._look_for_work()
        self._check = HostCheck(loop, check, min(self._hang_s, 1e6))  # a timer must be finite
        self._checked: Assignment | None = None  # the newest one before which the check has run
        self._check.run(self._dial)
        loop.after(CHECK_S, self._check_if_idle)
        self._heartbeat()

    def give_notice(self, insists: bool = False, number: int = signal.SIGTERM) -> None:
        """Send SIGTERM to the ranks so that their replica leaves the job gracefully, then exit. With
        ``insists``, as after a second Ctrl-C, exit at once. A script without a Trainer gets ``number``."""
        if insists or not self._alive:
            self._loop.stop()
            return
        if self._leaving:
            return
        self._leaving = True
        self._report()
        self._ask_to_leave(number)
        after_last_save(self._loop, self._notice_s, lambda: self._vitals.is_saving, self._loop.stop)

    def _ask_to_leave(self, number: int) -> None:
        if not self._is_plain():
            for process in self._alive.values():
                process.terminate()
        elif self._assignment is not None and self._interrupted != self._assignment:
            self._interrupted = self._assignment
            self._families.interrupt(self._assignment.replica, number)

    def _steps(self) -> StepCount:
        return self._host.steps(self._started.replica) if self._host and self._started else StepCount()

    def _is_plain(self) -> bool:
        count = self._steps()
        return not count.has_trainer and (count.step > 0 or bool(self._order and self._order.job.is_plain))

    def close(self) -> None:
        """Kill the ranks that are left."""
        kill_all(self._alive.values())
        if self._has_succeeded and self.status == 0:
            self._families.release()
        self._families.close()
        meetings = self._meeting, self._next_meeting, self._sponsor
        for part in (self._check, self._caches, self._errors, *meetings, self._connection, self._logs):
            if part is not None:
                part.close()
        self._warm.close()

    # -- the launcher --------------------------------------------------------------------------

    def _dial(self) -> None:
        wire.Dial(
            self._loop, self._launcher, self._key, self._who, _decode, self._connected, self._disconnected
        )

    def _connected(self, connection: wire.Connection, who: wire.PeerIdentity) -> wire.Handlers | None:
        if who.kind != "launcher":
            raise ConfigError(f"{self._launcher} is a {who.kind}: name the --port of fthsdp launch")
        if who.lane == self._term.lane and who.life < self._term.life:
            connection.close()
            self._disconnected("a later launcher has taken over its job")
            return None
        if who != self._term:
            self._begin_term(who)
        if who.lane:
            self._loop.after(SUCCESSOR_S, partial(self._look_for_successor, connection))
        connection.lose_after(SILENT_S)
        self._connection = connection
        self._unchanged_at_join_s = self._unchanged_s
        self._address = self._address or connection.sock.getsockname()[0]
        if self._shares_caches and self._caches is None:
            self._caches = CompileCaches(self._loop, self._address, self._key, self._who, cache_folders())
        inform(f"node {self.name} at {self._address} has joined the launcher at {self._launcher}")
        self._report()
        return wire.Handlers(self._received, self._disconnected)

    def _begin_term(self, launcher: wire.PeerIdentity) -> None:
        """Forget the last launcher's orders. Its ranks save, until the new one gives its first order."""
        if self._alive and not self._leaving:
            say(f"a new launcher has taken over the job, so the ranks of node {self.name} save and exit")
            self._ask_to_leave(signal.SIGTERM)
        self._term = launcher
        self._order = self._assignment = self._own_folder = None

    def _look_for_successor(self, present: wire.Connection) -> None:
        """Dial the launcher's name again. A launcher that is frozen keeps its ``present`` connection open,
        although the name may lead to its successor by now."""
        if self._connection is not present:
            return

        def again(reason: str = "") -> None:
            job = self._order.job if self._order and not self._has_started_leader() else None
            nodes = job.replicas * job.ranks // job.local_ranks if job else 0
            self._loop.after(
                max(SUCCESSOR_S, nodes / DIALS_PER_S), partial(self._look_for_successor, present)
            )

        def met(connection: wire.Connection, who: wire.PeerIdentity) -> None:
            connection.close()
            is_later = who.lane == self._term.lane and who.life > self._term.life
            is_saving = bool(self._alive and self._order and self._order.action != "run")
            if is_later and not is_saving and self._connection is present:
                present.lose("a later launcher has taken over its job")
            else:
                again()

        wire.Dial(self._loop, self._launcher, self._key, self._who, _decode, met, again)

    def _disconnected(self, reason: str) -> None:
        now = self._loop.now()
        problem = f"the launcher at {self._launcher}: {reason}"
        if self._connection is not None or self._alive:  # a node with ranks waits for a launcher for ever
            self._connection = None
            self._contact_at = now
        if is_refusal(reason) and not self._alive:
            raise ConfigError(problem)
        if now - self._contact_at > (patience_s := self._patience_s()):
            limit = "" if self._line else " (FTHSDP_HANG_SECONDS)"
            say_error(f"node {self.name} gives up after {patience_s:g} s{limit} on {problem}")
            self._loop.stop()
        elif now >= self._warn_at:
            self._warn_at = now + REPEAT_S
            say(f"node {self.name} waits for {problem}")
        is_searching = self._order is None and self._line is None and self._launcher.port < 65535
        self._loop.after(HEARTBEAT_S, self._dial_next_port if is_searching else self._dial)

    def _dial_next_port(self) -> None:
        """Look for a launcher that has left the named port to its ranks, as their --master-port."""
        at = wire.Endpoint(self._launcher.host, self._launcher.port + 1)

        def connected(connection: wire.Connection, who: wire.PeerIdentity) -> None:
            connection.close()
            if who.kind == "launcher":
                self._launcher = at
            self._dial()

        wire.Dial(self._loop, at, self._key, self._who, _decode, connected, lambda reason: self._dial())

    def _patience_s(self) -> float:
        """Return how long this node waits for its launcher while it has no ranks."""
        line, order = self._line, self._order
        if line is None:
            return self._hang_s
        if order is None:
            return line.join_s or max(self._hang_s, HANG_S)
        # A new launcher would not know that the script must resume.
        return SILENT_S if line.is_plain and not order.job.max_restarts else line.join_s or self._hang_s

    def _heartbeat(self) -> None:
        if self._alive and self._host is not None and self._assignment is not None:
            before, self._vitals = self._vitals, self._host.vitals(self._assignment.replica)
            self._unchanged_s += HEARTBEAT_S
            if (before.condition, before.advances) != (self._vitals.condition, self._vitals.advances):
                self._unchanged_s = self._unchanged_at_join_s = 0.0
        self._report()
        self._loop.after(HEARTBEAT_S, self._heartbeat)

    def _look_for_work(self) -> None:
        work = self._assignment
        self._computes = work is not None and self._families.computes(work.replica)
        self._loop.after(self._hang_s / LOOKS, self._look_for_work)

    def _check_if_idle(self) -> None:
        self._loop.after(CHECK_S, self._check_if_idle)
        if not (self._alive or self._check.is_running):
            self._check.run(self._report)

    def _report(self) -> None:
        if self._connection is None:
            return
        self._next_meeting = self._next_meeting or MeetingPoint(self._loop, self._address, self._key)
        pids = {position: process.pid for position, process in self._alive.items()}
        # The check and the warm process come before the ranks, and have time limits of their own.
        is_preparing = self._order is not None and self._order.assignment != self._assignment
        cleanup = self._vitals.cleanup if pids else None  # a node without living ranks polls no more
        named = wire.Endpoint(self._address, self._master_port) if self._master_port else None
        report = NodeReport(
            self.name,
            self._next_meeting.endpoint if named is None else named,
            self._assignment,
            pids,
            tuple(self._exits),
            self._leaving,
            computes=self._computes or is_preparing,
            place=self._place,
            unfit=self._check.problem,
            caches=self._caches.endpoint if self._caches else None,
            steps=self._steps(),
            node_rank=self._line.node_rank if self._line else None,
            shared=self._line.shared if self._line else "",
            vitals=self._vitals._replace(unchanged_s=self._unchanged_at_join_s, cleanup=cleanup),
            own_folder=self._own_folder or "",
            gpus=self._gpus,
            config=read_config(self._own_folder) if self._own_folder and self._has_started_leader() else b"",
        )
        self._connection.send(wire.Frame(report))
        self._reported_at = self._loop.now()

    def _has_started_leader(self) -> bool:
        return (
            self._started is not None and self._started == self._assignment and self._started.serves_meeting
        )

    def _received(self, message: NodeOrder | CopyCaches | JobOver, payload: object) -> None:
        if isinstance(message, JobOver):
            self.status = message.status
            if message.refusal:
                say_error(f"the launcher refuses this node: {message.refusal}")
            self._loop.stop()
        elif isinstance(message, CopyCaches):
            assert self._caches is not None, "only a node that serves its caches is told to copy"
            self._caches.copy_from(message.source)
        else:
            earlier, self._order = self._order, message
            if self._own_folder is None:
                self._own_folder = own_folder(message.job)
                if self._own_folder:
                    self._report()  # the launcher may refuse it
            if self._own_folder:
                copy_loss(Path(self._own_folder, "journals"), message.loss)
            if not (earlier and _only_adds_loss(earlier, message)):  # or its signal would be sent again
                self._follow(message)

    # -- the ranks -----------------------------------------------------------------------------

    def _follow(self, order: NodeOrder) -> None:
        """Start or signal ranks as the launcher's ``order`` says. Even a spare node starts the warm process
        from which ranks are forked, so that it is ready when it is needed."""
        if self._master_port and self._meeting and order.assignment not in (None, self._started):
            self._meeting.close()  # at once, or the new ranks of a quicker host would meet in the old store
            self._meeting = None
        if not self._alive:
            variables = job_variables(self._job_here(order), self._token, self._address)
            prepare = partial(self._warm.prepare, variables, order.job.ranks, self._take_assignment)
            if self._started is None or (self._has_succeeded and order.assignment in (None, self._started)):
                prepare()
            else:
                self._families.sweep(self._started.replica, prepare)
        self._signal(order)

    def _take_assignment(self) -> None:
        """Run the host's health check, and start the ranks that the launcher has most recently assigned to
        it. The assignment may have changed while this call was pending."""
        order = self._order
        if order is None or order.assignment == self._assignment or self._alive:
            return
        work = order.assignment
        if work is not None and order.action == "run" and work != self._checked:
            # This function is called again after the check, when the order may have changed once more.
            self._check.run(partial(self._take_checked, work))
            return
        self._assignment = work
        self._exits = []
        self._host = None
        self._vitals, self._stops = Vitals(), 0
        self._computes = True
        if work is None:
            self._check.run(self._report)  # the last life may have ended because of this host
        elif self._check.problem or order.action != "run":
            why = self._check.problem or "its life has ended before it was started"
            self._exits = [RankExit(position, AGAIN, why) for position in work.positions]
        else:
            self._start(self._job_here(order), work)
        self._report()

    def _take_checked(self, work: Assignment) -> None:
        self._checked = work
        self._take_assignment()

    def _signal(self, order: NodeOrder) -> None:
        if order.action == "kill" or order.assignment is None or order.assignment != self._assignment:
            for process in self._alive.values():
                process.kill()
        elif order.action != "run" and not self._leaving:
            self._ask_to_leave(order.signal or signal.SIGTERM)
        elif order.stops > self._stops and self._host is not None and order.assignment is not None:
            self._host.signal(order.assignment.replica, "save")
        self._stops = order.stops

    def _job_here(self, order: NodeOrder) -> JobSpec:
        """Return the job's settings as ranks on this host must see them.

        A store on the launcher's host is addressed by the launcher's host name, so that ranks still find it
        when the launcher moves to another address.
        """
        store = order.job.store
        if order.store_port:
            store = str(wire.Endpoint(self._launcher.host, order.store_port))
        if order.store_port and self._term.lane:
            store += f"/{order.job.job_id}"
        folder, line = self._own_folder or order.job.folder, self._line or order.job.torchrun
        return msgspec.structs.replace(order.job, store=store, folder=folder, torchrun=line)

    def _reach_folders(self, job: JobSpec, work: Assignment) -> None:
        try:
            if self._own_folder:
                if self._order and (refusal := refusal_of_own_folder(self._order.job, self.name)):
                    raise ConfigError(refusal)
                if work.serves_meeting:
                    forget_config(self._own_folder)
            elif not Path(job.folder, "lives").is_dir():
                raise ConfigError(
                    f"{job.folder} is missing here: --folder must be on a shared file system, unless "
                    "--checkpoints is a URL"
                )
            if self._logs is None and job.torchrun is not None:
                self._logs = RankLogs(job.torchrun)
        except (ConfigError, OSError) as error:
            self._exits = [RankExit(position, 1, str(error)) for position in work.positions]
            self._report()  # or the other hosts would wait for these ranks
            raise

    def _start(self, job: JobSpec, work: Assignment) -> None:
        self._reach_folders(job, work)
        try:
            if work.serves_meeting:
                judge_on_node(job, self._command, work.resume)
        except (ConfigError, OSError) as error:
            record = FailureRecord(0, JOB_REFUSED, str(error)) if isinstance(error, ConfigError) else None
            self._exits = [RankExit(position, 2, str(error), record) for position in work.positions]
            return
        for earlier in (self._meeting, self._sponsor, self._errors):
            if earlier is not None:
                earlier.close()
        # The launcher has already told all ranks the address that this node has offered in its reports.
        if self._master_port:
            self._meeting = None
        else:
            self._meeting, self._next_meeting = self._next_meeting, None
        if work.count and not work.serves_meeting:
            self._sponsor = Sponsor(work.meeting, self._key, descendants=True, redial=True)
            with contextlib.suppress(OSError):  # ranks that come before their sponsor are refused, and retry
                self._sponsor.wait(HEARTBEAT_S)
        self._errors = ErrorOutput(self._loop, Path(job.folder, "errors"), job.history)
        parts = self._errors, self._warm, self._families, self._logs
        host = self._host = LocalHost(self._loop, job, self._token, self._address, self._command, *parts)
        first = rank_of(work.first)
        restart = f", restart {work.life}," if work.life else ""
        inform(f"node {self.name} runs replica {work.replica}{restart} from rank {first} on")
        self._started = work
        self._has_succeeded = False
        for position in work.positions:
            if self._loop.now() >= self._reported_at + HEARTBEAT_S:
                self._report()  # starting many ranks takes so long that the node would count as silent
            try:
                if self._master_port and self._meeting is None:
                    self._meeting = MeetingPoint(self._loop, self._address, self._key, self._master_port)
                if work.serves_meeting and (self._meeting is None or self._meeting.endpoint != work.meeting):
                    raise OSError(f"{work.meeting} was used by an earlier life")
                process = host.spawn(work, position)
            except OSError as error:
                self._exits.append(RankExit(position, 1, f"it cannot be started: {error}"))
                continue
            self._alive[position] = process
            watch(self._loop, process, partial(self._exited, host, work, position))

    def _exited(self, host: LocalHost, work: Assignment, position: Position) -> None:
        del self._alive[position]
        self._exits.append(host.exit_of(work.replica, position))
        self._vitals = self._vitals._replace(due=host.due(work.replica))
        self._report()
        if self._alive:
            return
        self._has_succeeded = not any(ended.status for ended in self._exits)
        if self._sponsor is not None:
            self._sponsor.close()
        if self._leaving:
            self._loop.stop()
        elif self._order is not None:  # the next life may have been ordered while this one was ending
            self._follow(self._order)


def _only_adds_loss(earlier: NodeOrder, order: NodeOrder) -> bool:
    return earlier != order == msgspec.structs.replace(earlier, loss=order.loss)

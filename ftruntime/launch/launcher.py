"""Starts replicas, notices when they fail, and restarts them (docs/cluster.md).

Facts come from the hosts and the store, and go into the ``JobView``. The rules decide, and this file carries
their decisions out. The methods stand in the order of a life:

    _start    asks the hosts until they are ready, and ``_begin_life`` starts the ranks
    _exited   hears of a failed rank, and calls ``_examine``; or ``_poll`` or ``_look`` finds the life overdue
    _fail     gives the first diagnosis to the supervisor, and kills the other ranks
    _leave    blames a host by the final diagnosis, and after the backoff calls ``_start`` again

Unlike torchrun, the launcher also ends the lease of a replica that died, so that the others need not wait for
it. Nothing here waits for a process, so one that hangs in the kernel delays only its own replica.
"""

import contextlib
import math
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from ftruntime.checkpoints.catalogue import durable
from ftruntime.checkpoints.stalled_disk import RUN_FOLDER
from ftruntime.driver.journal import Journal
from ftruntime.driver.process import FOR_GOOD
from ftruntime.health.failure_causes import FailureCause
from ftruntime.health.heartbeat import Condition, Vitals
from ftruntime.observe import inform, say
from ftruntime.observe.holdup import prompt_line
from ftruntime.protocol import store as s
from ftruntime.protocol.config import Timeouts
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import Position, Replica
from ftruntime.protocol.steering import stop
from ftruntime.stores import StoreCallbacks
from ftruntime.stores.query import Connect
from ftruntime.wire import Loop, Timer

from ..control.earlier_stop import EarlierStop
from ..control.leader_requests import tell_leader
from ._gpu_loss import GpuLoss
from ._stall_note import StallNote
from ._store_outages import StoreOutages
from .hosts import Assignment, Exited, Hosts, LifeReport, RankExit
from .ranks.families import KILL_S
from .reporter import STATE_WORDS, Reporter
from .rules.diagnosis import diagnose, is_gpu_loss
from .rules.failure import Ended, Failure
from .rules.job_view import JobView, ReplicaView
from .rules.stalls import POLL_S
from .rules.supervisor import ALIVE, ProcessState

DRAIN_S: Final = 1.0  # time for the last requests to reach the store
RETRY_S: Final = 0.5  # interval between attempts to get hosts
REPEAT_S: Final = 10.0  # interval between messages about a replica that waits for hosts
REPORT_S: Final = 1.0  # interval between reports of the job
GROW_S: Final = 1.0  # interval between checks for repaired GPUs
VERDICT_S: Final = 0.5  # time for the rank whose GPU is lost to exit, if a peer has exited first
RUNNING: Final = ProcessState.RUNNING


class Launcher:
    """Runs the replicas of ``view`` on ``hosts``, as the job of the store ``at`` and of the run's ``folder``.

    changed:  is called with a replica whenever its state has changed
    joined:   is called whenever a life gets a lease
    resume:   returns the arguments that a script without a Trainer gets in its next life, or raises OSError
    """

    def __init__(
        self,
        loop: Loop,
        view: JobView,
        hosts: Hosts,
        at: Connect,
        folder: Path,
        journal: Journal | None = None,
        changed: Callable[[ReplicaView], object] = lambda replica: None,
        joined: Callable[[], object] = lambda: None,
        resume: Callable[[], tuple[str, ...]] = tuple,
    ) -> None:
        self._loop = loop
        self._view = view
        self._supervisor = view.supervisor
        self._hosts = hosts
        self._changed = changed
        self._joined = joined
        self._resume = resume
        self._gpu_loss = GpuLoss(folder, hosts) if view.shrinks else None
        self._folder = lives = folder / "lives"
        lives.mkdir(parents=True, exist_ok=True)
        self._stall_note = StallNote(lives, view.supervisor.stalls)
        for replica in view:
            path = lives / f"replica-{replica.number}.lives"
            replica.life = int(path.read_text()) if path.exists() else 0
        self._counted = {replica: replica.life for replica in view}  # the lives on disk
        self._rests: dict[ReplicaView, Timer] = {}  # each starts a replica after its backoff
        self._warn_at_s: dict[ReplicaView, float] = {}  # that it still waits for hosts
        self.reporter = Reporter(loop, view, hosts, lives, journal, lambda one: self._client.publish(one))
        self._launched_at = time.time()
        self._calls = 0
        self._earlier_stop = EarlierStop(loop, self._ask, lambda: self._client.reason)
        self._store_outages = StoreOutages(loop, self._ask, self.reporter.lost_time)
        callbacks = StoreCallbacks(self._answered, self._watched, view.see_leaders)
        self._client = at.client(loop, "launcher", callbacks)
        self._tell = partial(tell_leader, loop, at)
        for replica in view:
            loop.soon(partial(self._start, replica))
        loop.after(REPORT_S, self._refresh_reports)
        if view.supervisor.look_s < math.inf:
            loop.after(view.supervisor.look_s, self._look)
        loop.after(POLL_S, self._poll)
        if self._gpu_loss is not None:
            loop.after(GROW_S, partial(self._grow, self._gpu_loss))

    # -- starting ------------------------------------------------------------------------------

    def _start(self, replica: ReplicaView) -> None:
        # A life that saw the stop of an earlier launch would end as done, and the job would lack its replica.
        then = partial(self._earlier_stop.when_lifted, partial(self._reserve, replica))
        self._hosts.prepare(replica.number, then)

    def _reserve(self, replica: ReplicaView) -> None:
        number, loss = replica.number, self._gpu_loss
        if not self._supervisor.may_start(number):
            return
        if replica.is_optional and self._supervisor.is_needless(number):
            self._wait_for_hosts(replica)  # it must not run the script again on the hosts of a finished one
            return
        missing = loss.missing(replica, self._supervisor.shrink_refusal(number)) if loss else ()
        replica.waiting = self._hosts.reserve(number, missing, loss.lost if loss else frozenset())
        problem = None
        try:
            if replica.waiting:
                self._supervisor.lacks_hosts(number, self._loop.now())
            else:
                self._count(replica)
        except TimeoutError as stall:  # no failure of the replica, which would be given up after a few
            replica.waiting = f"waits for {self._folder}: {stall}"
        except OSError as error:
            problem = error
        if replica.waiting:
            self._wait_for_hosts(replica)
        else:
            self._begin_life(replica, missing, problem)

    def _wait_for_hosts(self, replica: ReplicaView) -> None:
        view, now, life = self._view, self._loop.now(), replica.life
        self._supervisor.placed(replica.number)
        if (verdict := self._supervisor.stop_waiting(replica.number, now)) is not None:
            replica.waiting = ""
            if verdict.state is not ProcessState.DONE:
                replica.reason = verdict.reason
                failure = Failure(verdict.reason, Ended.UNSTARTED, code=FailureCause.NOT_STARTED)
                self.reporter.record(replica, failure, LifeReport())
            self._state_changed(replica)
            return
        # With --replicas MIN:MAX it is said once that a replica has no hosts, and otherwise again and again.
        is_optional = sum(not other.waiting for other in view) >= (view.min_replicas or len(view.replicas))
        if replica.is_optional != is_optional or (not is_optional and now >= self._warn_at_s.get(replica, 0)):
            replica.is_optional = is_optional
            self._warn_at_s[replica] = now + REPEAT_S
            say(f"replica {replica.number} {replica.waiting}")
            self.reporter.publish(replica)
        self._loop.after(RETRY_S, lambda: self._start(replica) if replica.life == life else None)

    def _count(self, replica: ReplicaView) -> None:
        """Write the replica's start count to disk before it starts, so that no two lives share a number."""
        lives = replica.life + 1

        def write() -> None:
            durable(self._folder / f"replica-{replica.number}.lives", str(lives).encode())
            self._counted[replica] = lives  # also if it comes late, or a slow disk would never start anybody

        if self._counted[replica] != lives:
            RUN_FOLDER.unless_stalled(write)

    def _begin_life(
        self, replica: ReplicaView, missing: tuple[Position, ...], problem: OSError | None
    ) -> None:
        """Start the ranks on the hosts that have just been reserved, unless there is a ``problem``."""
        self._supervisor.started(replica.number, self._loop.now(), missing)
        replica.is_optional = False
        try:
            if problem is not None:
                raise problem
            resume = self._resume()  # first, since it adds the work of earlier launches to ``earlier``
            earlier = self._supervisor.script.earlier(self._launched_at)
            work = Assignment(replica.number, replica.life, 0, self._view.ranks, missing=missing)
            work = replace(work, failed_at=replica.failed_at, earlier=earlier, resume=resume)
            self._hosts.start(work, partial(self._exited, replica, replica.life))
        except OSError as error:
            self._fail(replica, Failure(f"it cannot be started: {error}", Ended.UNSTARTED))
            self._examine(replica)
        else:
            self._state_changed(replica)

    def adopt(self, work: Assignment) -> Exited | None:
        """Take over the life of which an earlier launcher has started ``work``, and return who hears of its
        exits. Return None if it is not the newest life."""
        replica = self._view.replicas.get(work.replica)
        if replica is None or replica.status.started_s is not None or replica.life != work.life + 1:
            return None
        if replica.state is not ProcessState.RESTING:
            return None
        replica.life, replica.waiting = work.life, ""
        self._supervisor.started(work.replica, self._loop.now(), work.missing)
        self._supervisor.stalls.adopted(work.replica)
        self._state_changed(replica)
        return partial(self._exited, replica, work.life)

    # -- watching ------------------------------------------------------------------------------

    def _exited(self, replica: ReplicaView, life: int, ended: RankExit, is_last: bool) -> None:
        """Only the first failure and the last exit need a report, which may have thousands of ranks."""
        if life != replica.life or replica.state not in ALIVE:
            return
        if is_last:
            self._examine(replica)
        elif ended.status == FOR_GOOD and self._supervisor.may_export(replica.number):
            pass  # the last exit, another failure or the hang limit ends the life
        elif ended.status and replica.state is RUNNING:
            if self._gpu_loss is None or is_gpu_loss(ended.status, ended.error):
                self._examine(replica)
            else:  # it may only have lost a peer, whose exit will show that its GPU is lost
                self._loop.after(VERDICT_S, partial(self._examine_if_running, replica, life))

    def _examine_if_running(self, replica: ReplicaView, life: int) -> None:
        if self._view.runs(replica.number, life):
            self._examine(replica)

    def _poll(self) -> None:
        """End the lives whose heartbeats show that they are stuck."""
        self._loop.after(POLL_S, self._poll)
        for replica in self._view.in_state(RUNNING):
            number, now = replica.number, self._loop.now()
            vitals = self._hosts.vitals(number)
            self._show_prompt(replica, vitals)
            if vitals.condition is Condition.UNREACHABLE and self._view.contributes(number):
                self.reporter.lost_time.lacked_store(now - POLL_S, now)
            if self._supervisor.needs_lease(number, vitals):
                self._ask(s.Renew(self._view.member(number), Timeouts().lease))
            overdue = self._supervisor.poll(number, vitals, self._client.up)
            if overdue is not None and overdue.can_save:
                replica.ordered = overdue
                self._hosts.signal(number, "save")
            elif overdue is not None:
                self._fail(replica, diagnose(self._report(replica), self._view, number, overdue))

    def _show_prompt(self, replica: ReplicaView, vitals: Vitals) -> None:
        """Show a debugger's prompt in the status. Within a Trainer's loop, the replica's leader does that."""
        line = ""
        if vitals.condition is Condition.DEBUGGED and not vitals.round_s:
            note = self._hosts.take_start_note(replica.number, vitals.position)
            line = prompt_line(vitals.position, note.place) if note else replica.prompt
            line = line or prompt_line(vitals.position, "")
        if line != replica.prompt:
            replica.prompt = line
            self.reporter.publish(replica)

    def _look(self) -> None:
        """End the lives that are idle before or after their training loop."""
        view, supervisor = self._view, self._supervisor
        self._loop.after(supervisor.look_s, self._look)
        for replica in view.in_state(RUNNING):
            number = replica.number
            self._see_progress(replica)
            if replica.status.is_leased and view.member(number) not in view.leased:
                supervisor.leased(number, False)  # an adopted life may have lost it before
            works = supervisor.may_be_idle(number) and self._hosts.computes(number)
            if (overdue := supervisor.look(number, works, self._client.up)) is not None:
                report = self._report(replica)
                if replica.status.life.idle_looks and report.running:
                    position, rank = min(report.running.items())
                    say(f"rank {position} of replica {number} (process {rank.pid}) does not exit")
                self._fail(replica, diagnose(report, view, number, overdue))
            elif works and (stall := supervisor.stall(number)):
                say(f"replica {number} {stall}; it is not ended, because its processes still work")

    def _grow(self, loss: GpuLoss) -> None:
        """Tell a replica that runs on fewer GPUs to restart, if more are available now."""
        self._loop.after(GROW_S, partial(self._grow, loss))
        supervisor = self._supervisor

        def told(number: Replica, refusal: str) -> None:
            if refusal:
                supervisor.set_growing(number, False)

        for replica in () if supervisor.is_ending else self._view:
            number, leader = replica.number, replica.leader
            if leader is None or leader.life != replica.life or not supervisor.may_grow(number):
                continue
            if loss.can_grow(replica, supervisor.shrink_refusal(number)):
                supervisor.set_growing(number, True)
                self._tell(leader, "grow", partial(told, number))

    def _see_progress(self, *replicas: ReplicaView) -> None:
        """Tell the supervisor that a running replica has joined the job, or else how far its script is."""
        for number in (replica.number for replica in replicas if replica.state is RUNNING):
            if incarnation := self._view.incarnation(number):
                self._supervisor.registered(number, incarnation)
            else:
                self._supervisor.see_steps(number, self._hosts.steps(number))

    def _refresh_reports(self) -> None:
        self._loop.after(REPORT_S, self._refresh_reports)
        self._see_progress(*self._view)
        self.reporter.refresh(self._client.up)

    # -- ending --------------------------------------------------------------------------------

    def _report(self, replica: ReplicaView) -> LifeReport:
        """Return the facts for a diagnosis, which also depends on whether the script has made a Trainer."""
        self._see_progress(replica)
        return self._hosts.report(replica.number, replica.life)

    def _examine(self, replica: ReplicaView) -> None:
        """End the life if a rank has failed, and clean up once all have exited."""
        report = self._report(replica)
        if report.failed and replica.state is RUNNING:
            self._fail(replica, diagnose(report, self._view, replica.number))
        if not report.running:
            if replica.state is RUNNING and (failure := self._supervisor.succeeded(report.is_reclaimed)):
                self._fail(replica, failure)
            self._leave(replica, report)

    def _fail(self, replica: ReplicaView, failure: Failure) -> None:
        """Let the supervisor decide on the restart, and end the remaining ranks."""
        self._lose_gpus(replica, failure)
        self._see_progress(*self._view)  # the verdict also depends on whether the others have joined
        self.reporter.failed(replica, failure)
        replica.failed_at = time.time()
        verdict = self._supervisor.failed(replica.number, failure, self._loop.now())
        if verdict.bad_node:  # now, since a rank on a bad host may never exit
            reason = f"replica {replica.number} keeps failing there: {verdict.reason}"
            self._hosts.exclude(verdict.bad_node, reason)
        if not verdict.grace_s:
            self._kill(replica, replica.life)
            return
        if not self._view.has_given_notice:  # a second signal would disturb the script's save
            self._hosts.signal(replica.number, "interrupt", signal.SIGTERM)
        self._loop.after(verdict.grace_s, partial(self._kill, replica, replica.life))

    def _lose_gpus(self, replica: ReplicaView, failure: Failure) -> None:
        for position, reason in failure.gpus.items():
            assert self._gpu_loss is not None, "only a job that shrinks loses GPUs"
            self._gpu_loss.lose(replica.number, position, reason)

    def _kill(self, replica: ReplicaView, life: int) -> None:
        if replica.life == life:
            self._hosts.signal(replica.number, "kill")
            self._loop.after(KILL_S, partial(self._check_killed, replica, life))

    def _check_killed(self, replica: ReplicaView, life: int) -> None:
        """Poll killed processes whose exit was not reported. Such a process may hang in the kernel, or there
        may have been no file descriptor left to watch it."""
        if (replica.life, replica.state) == (life, ProcessState.ENDING):
            if there := ", ".join(str(rank.pid) for rank in self._report(replica).running.values()):
                say(f"replica {replica.number} waits for process {there}, killed {KILL_S:g} s ago")
            else:
                self._examine(replica)
            self._loop.after(KILL_S, partial(self._check_killed, replica, life))

    def _leave(self, replica: ReplicaView, report: LifeReport) -> None:
        """End the lease of a replica whose ranks are all gone, and restart it if it is to come back."""
        number, supervisor, failure = replica.number, self._supervisor, None
        supervisor.see_due(number, self._hosts.vitals(number).due)
        supervisor.gone(number)
        if (first := replica.status.life.end) is not None:
            failure = diagnose(report, self._view, number)
            replica.reason = failure.reason
            self._lose_gpus(replica, failure)
            if failure.was_quit:
                supervisor.debugger_quit(number)  # before the blame, which it forbids
            self._hosts.blame(number, failure)
            self.reporter.blamed(replica, first, failure)
        self._end_lease(number)
        self.reporter.ended(replica, failure, report)
        self._hosts.clear_blame()
        replica.ordered, replica.prompt, self._warn_at_s[replica] = None, "", 0.0
        if replica.state is ProcessState.RESTING:
            replica.life += 1
            rest_s = supervisor.next_rest_s(number, self._loop.now())
            self._rests[replica] = self._loop.after(rest_s, partial(self._end_rest, replica))
        self._state_changed(replica)

    def _end_lease(self, number: Replica) -> None:
        """End the lease of the replica's present life, whose processes must be gone."""
        if self._view.incarnation(number):
            self._ask(s.Expire(self._view.member(number)))

    def _end_rest(self, replica: ReplicaView) -> None:
        if replica in self._rests:
            self._rests.pop(replica).cancel()
            self._start(replica)

    def _state_changed(self, replica: ReplicaView) -> None:
        if replica.state not in ALIVE:
            self._hosts.release(replica.number, replica.state)
        self.reporter.state_changed(replica)
        self._changed(replica)
        for number in self._supervisor.last_tries():
            self._end_rest(self._view[number])

    def give_notice(self, number: int = signal.SIGTERM) -> None:
        """Send SIGTERM to all ranks, so that each replica exits, after saving its state if no other has it.
        A script without a Trainer gets the signal ``number``. ``close`` kills the processes that remain."""
        self._supervisor.end_job()
        self._view.has_given_notice = True
        for replica in self._view:
            self._see_progress(replica)
            if not self._supervisor.script.is_plain:
                self._hosts.signal(replica.number, "notice")
                continue
            self.reporter.publish_job()
            if replica.state is RUNNING:
                self._hosts.signal(replica.number, "interrupt", number)

    def end_unreported_lives(self) -> None:
        """End the leases of ranks that a node has left when the time after its SIGTERM ran out. The next
        launcher could not tell that they are gone, so a resized job would wait for them."""
        for number in self._hosts.hung_up():
            self._end_lease(number)

    def close(self) -> None:
        self._supervisor.closed()
        self.reporter.store_last()  # first, since a process that hangs in the kernel holds up the rest
        self._hosts.close()
        self._client.drain(DRAIN_S)
        self._client.close()
        self.reporter.close()

    # -- the store -----------------------------------------------------------------------------

    def _ask(self, request: s.Request) -> None:
        self._calls += 1
        self._client.ask(self._calls, request)

    def _answered(self, call: int, answer: s.Answer) -> None:
        self._store_outages.heard()
        self._earlier_stop.answered(call, answer)

    def _watched(self, change: s.Change) -> None:
        if isinstance(change, s.HeadChanged):
            self._store_outages.heard()
            self._see_head(change.head)
        elif isinstance(change, s.RecordChanged):
            self._view.see_record(change)
        elif isinstance(change, s.LeaseChanged) and self._view.see_lease(change):
            self._joined()
            replica = self._view[change.member.replica]
            if self._gpu_loss and replica.state is RUNNING and not replica.status.missing:
                self._gpu_loss.whole_life_joined(replica.number)

    def _see_head(self, head: Head) -> None:
        view, history, lost_time = self._view, self.reporter.history, self.reporter.lost_time
        before, view.head = view.head, head
        history.see(head)
        self._see_progress(*view)
        for number in self._supervisor.see_head(head, self._loop.now()):
            self._state_changed(view[number])
        self._stall_note.update()
        if before is not None:
            lost_time.see(before, head, self._loop.now())
        view.see_commit(lost_time.committed_s, lost_time.stalls.expected)
        if before is not None and head.end.step > before.end.step:
            self._hosts.clear_blame(passed=before.end.step)
            for number in view.replicas.keys() & {member.replica for member in head.end.contributors}:
                view[number].ordered = None
        if before is not None:
            self._follow_orders(before, head)
        if step := history.current.lost_stop:  # at each head, since a commit may come first
            with contextlib.suppress(ConfigError):
                self._ask(s.Cas(*head.order, stop(head, step if step > head.end.step else None)))

    def _follow_orders(self, before: Head, head: Head) -> None:
        """Print an operator's new order to stop, and restart the replicas that one asks to revive."""
        if head.steering.goal is not None and head.until != before.until:
            inform(f"the job was told to stop after step {head.until}")
        if head.steering.revive is not None and head.steering.revive != before.steering.revive:
            for number in head.steering.revive[1]:
                inform(f"an operator asks to revive replica {number}")
                if refusal := self._revive(number):
                    say(f"replica {number} is not revived: {refusal}")

    def _revive(self, number: Replica) -> str:
        """Restart a replica that was given up, with new tries. Return "", or why that cannot be done."""
        if (replica := self._view.replicas.get(number)) is None:
            return f"the job has no replica {number}"
        if self._supervisor.is_ending:
            return "the job is ending"
        if not self._supervisor.revive(number):
            return f"replica {number} is {STATE_WORDS[replica.state]}, and needs no reviving"
        replica.life += 1
        self._state_changed(replica)
        self._start(replica)
        return ""

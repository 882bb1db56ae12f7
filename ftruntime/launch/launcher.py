"""Starts the processes of replicas, notices when they die, and restarts them (docs/launch.md).

``supervisor.py`` makes the decisions; this file gathers the facts and carries the decisions out. Unlike
torchrun, the launcher also ends the lease of a replica that died, so that the others need not wait for it.

Nothing here waits for a process, so one that hangs in the kernel delays only its own replica.
"""

from __future__ import annotations

import contextlib
import math
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from ftruntime._failure_causes import WHOLE_JOB, FailureCause, JobFailure, Outcome
from ftruntime.checkpoints.catalogue import durable
from ftruntime.driver.journal import Journal
from ftruntime.driver.process import AGAIN, FOR_GOOD
from ftruntime.failure_record import FailureRecord
from ftruntime.heartbeat import Condition, Vitals
from ftruntime.observe import Report, inform, say, say_error
from ftruntime.observe.holdup import Activity, prompt_line
from ftruntime.observe.report import HOSTS, JOB, PLAIN, STOPPED, fitted, short, spares_report
from ftruntime.protocol import store as s
from ftruntime.protocol.config import Timeouts
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import MemberId, Position, Replica, Step
from ftruntime.protocol.leaving import GROWS
from ftruntime.protocol.steering import stop
from ftruntime.stalled_disk import RUN_FOLDER
from ftruntime.step_count import StepCount
from ftruntime.stores import StoreCallbacks, Where, connect
from ftruntime.wire import Loop, PeerIdentity, Timer

from ._history import HistoryKeeper
from ._monitoring import Monitoring, Snapshot
from ._stall_note import StallNote
from ._store_outages import StoreOutages
from .inquest import Inquest
from .lost_time import LostTime
from .orders.earlier_stop import EarlierStop
from .orders.leader_requests import tell_leader
from .ranks.processes import KILL_S, Hosts, Process, ThisMachine, kill_all, rank_of
from .rules._diagnosis import Diagnosis, Evidence, diagnose
from .rules.blame import Charge, describe_exit, explained, with_remedy
from .rules.gpu_loss import GpuLoss
from .rules.job_view import JobView, ReplicaView
from .rules.life_end import Cause, Ended, LifeEnd
from .rules.stalls import POLL_S
from .rules.supervisor import ALIVE, Blame, Verdict
from .rules.supervisor import FINAL as FINAL
from .rules.supervisor import ProcessState as ProcessState

DRAIN_S = 1.0  # time for the last requests to reach the store
RETRY_S = 0.5  # interval between attempts to get hosts
REPEAT_S = 10.0  # interval between messages about a replica that waits for hosts
REPORT_S = 1.0  # interval between checks whether the store has all reports
ACCOUNT_S = 30.0  # interval between writes of the lost time
GROW_S = 1.0  # interval between checks for repaired GPUs
VERDICT_S = 0.5  # time for the rank whose GPU is lost to exit, if a peer has exited first
STATE_WORDS = {state: state.value for state in ProcessState} | {
    ProcessState.RESTING: "in backoff",
    ProcessState.AWAY: "not restarted",
}
Spawn = Callable[[Replica, Position, int], Process]


class _Replica:
    """Holds the processes of one replica. ``status`` is the supervisor's view of it."""

    def __init__(self, view: ReplicaView) -> None:
        self.view = view
        self.number = view.number
        self.counted = view.life  # the number of its lives on disk
        self.status = view.status
        self.processes: dict[Position, Process] = {}
        self.running: set[Position] = set()
        self.failed: dict[Position, int] = {}  # statuses of the ranks that failed before the rest were killed
        self.rest: Timer | None = None  # starts it after its backoff
        self.warn_at = 0.0  # when that is reported next

    @property
    def state(self) -> ProcessState:
        return self.status.state


class Launcher:
    """Runs ``replicas`` of ``ranks`` processes each, which ``spawn(replica, position, life)`` starts.

    folder:   where the number of lives is stored, so that a restarted launcher continues the count
    journal:  receives the "crash" and "exit" entries; without a journal they are not written
    changed:  is called with a replica whenever its state has changed
    error:    returns the last error that the process at (replica, position) printed, or ""
    hosts:    where the processes run; by default on this machine
    gpu_loss: lets replicas shrink; without it, a replica always starts with all ranks
    prepare:  is given a callback, and calls it once ``spawn`` can be used
    failure, start_note:  return a rank's failure record, and its note on a slow start (``blame.RankEnd``)
    steps:    returns the optimizer steps of a replica's newest life, if that has no Trainer
    vitals, order_stop:  return whether a replica's ranks advance, and tell those that seem to hang to save
    """

    def __init__(
        self,
        loop: Loop,
        view: JobView,
        spawn: Spawn,
        store: Where,
        token: bytes,
        job: str,
        folder: Path,
        journal: Journal | None = None,
        changed: Callable[[Replica], object] = lambda replica: None,
        error: Callable[[Replica, Position], str] = lambda replica, position: "",
        hosts: Hosts | None = None,
        gpu_loss: GpuLoss | None = None,
        failure: Callable[[Replica, Position], FailureRecord | None] = lambda replica, position: None,
        prepare: Callable[[Callable[[], object]], object] = lambda then: then(),
        start_note: Callable[[Replica, Position], Activity | None] = lambda replica, position: None,
        steps: Callable[[Replica], StepCount] = lambda replica: StepCount(),
        joined: Callable[[], object] = lambda: None,
        vitals: Callable[[Replica], Vitals] = lambda replica: Vitals(),
        order_stop: Callable[[Replica], object] = lambda replica: None,
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._loop = loop
        self._view = view
        self._spawn = spawn
        self._folder = folder
        self._journal = journal
        self._changed = changed
        self._hosts = hosts or ThisMachine(loop)
        self._inquest = Inquest(self._hosts, gpu_loss, error, failure, start_note)
        self._gpu_loss = gpu_loss
        self._tell = partial(tell_leader, loop, token, job)
        self._prepare = prepare
        self._steps = steps
        self._vitals = vitals
        self._start_note = start_note
        self._order_stop = order_stop
        self._joined = joined
        self.supervisor = view.supervisor
        self._stall_note = StallNote(folder, self.supervisor.stalls)
        for replica in view:
            replica.life = self._lives_before(replica.number)
        self._replicas = {replica.number: _Replica(replica) for replica in view}
        self._calls = 0
        self.lost_time = LostTime(folder, loop.now())
        self._monitoring = Monitoring()
        self.history = HistoryKeeper(folder, self._monitoring.log)
        self.history.begin_launch(self.lost_time.earlier.until, self.lost_time.earlier.step)
        self._withdrawals: dict[Blame, Callable[[], None]] = {}
        self.earlier_stop: EarlierStop = EarlierStop(loop, self._ask, lambda: self._client.reason)
        self._store_outages = StoreOutages(loop, self._ask, self.lost_time)
        callbacks = StoreCallbacks(self._answered, self._watched, view.see_leaders)
        self._client = connect(loop, store, token, PeerIdentity("launcher", job), callbacks)
        self._store_has_reports = False
        self._spares: tuple[list[str], dict[str, str]] | None = None
        loop.soon(self._show_metrics)
        loop.soon(self._start_all)
        loop.after(ACCOUNT_S, self._store_lost_time)
        loop.after(REPORT_S, self._refresh_reports)
        if self.supervisor.look_s < math.inf:
            loop.after(self.supervisor.look_s, self._end_hung_lives)
        loop.after(POLL_S, self._end_stuck_lives)
        if gpu_loss is not None:
            loop.after(GROW_S, partial(self._grow, gpu_loss))

    # -- queries -------------------------------------------------------------------------------

    def pid(self, number: Replica, position: Position) -> int:
        """Return the process id of a rank. Raises KeyError while the rank is not running."""
        return self._replicas[number].processes[position].pid

    @property
    def step(self) -> Step:
        """The job's step. While no start has shown one, it is the last that is known."""
        if self._view.head is not None:
            return self._view.head.end.step
        supervisor = self.supervisor
        return supervisor.script.count.step or supervisor.progress.highest or self.lost_time.earlier.step

    # -- starting ------------------------------------------------------------------------------

    def _lives_before(self, number: Replica) -> int:
        path = self._folder / f"replica-{number}.lives"
        return int(path.read_text()) if path.exists() else 0

    def _count(self, replica: _Replica) -> None:
        """Write the replica's start count to disk before it starts, so that no two lives share a number."""
        lives = replica.view.life + 1

        def write() -> None:
            durable(self._folder / f"replica-{replica.number}.lives", str(lives).encode())
            replica.counted = lives  # also if it comes late, or a disk that is always slow would start nobody

        if replica.counted != lives:
            RUN_FOLDER.unless_stalled(write)

    def _start_all(self) -> None:
        for replica in self._replicas.values():
            self._start(replica)

    def _end_rest(self, replica: _Replica) -> None:
        if replica.rest is not None:
            replica.rest.cancel()
            replica.rest = None
            self._start(replica)

    def _start(self, replica: _Replica) -> None:
        # A process that the last life has left behind could still hold a GPU, so it is ended first.
        self._hosts.sweep(replica.number, lambda: self._prepare(partial(self._start_prepared, replica)))

    def _start_prepared(self, replica: _Replica) -> None:
        if not self.supervisor.may_start(replica.number):
            return
        number = replica.number
        if replica.view.is_optional and self.supervisor.is_needless(number):
            self._wait_for_hosts(replica)  # it must not run the script again on the hosts of a finished one
            return
        missing: tuple[Position, ...] = ()
        lost = frozenset[str]()
        if (loss := self._gpu_loss) is not None:
            is_first = replica.status.started_s is None
            may_pad = not replica.status.shrunk_failures
            missing = loss.missing(number, is_first, self.supervisor.shrink_refusal(number), may_pad)
            lost = loss.lost
        replica.view.waiting = self._hosts.reserve(number, missing, lost)
        problem = None
        try:
            if replica.view.waiting:
                self.supervisor.lacks_hosts(number, self._loop.now())
            else:
                self._count(replica)
        except TimeoutError as stall:  # no failure of the replica, which would be given up after a few
            replica.view.waiting = f"waits for {self._folder}: {stall}"
        except OSError as error:
            problem = error
        if replica.view.waiting:
            self._wait_for_hosts(replica)
        else:
            self._begin_life(replica, missing, problem)

    def _begin_life(self, replica: _Replica, missing: tuple[Position, ...], problem: OSError | None) -> None:
        """Start the processes on the hosts that have just been reserved, unless there is a ``problem``."""
        number = replica.number
        self.supervisor.started(number, self._loop.now(), missing)
        replica.view.is_optional = False
        try:
            for position in [] if problem else sorted(set(range(self._view.ranks)) - set(missing)):
                self._watch(replica, position, self._spawn(number, position, replica.view.life))
        except OSError as error:
            problem = error
        if problem is None:
            self._state_changed(replica)
        else:
            self._fail(replica, LifeEnd(f"it cannot be started: {problem}", Ended.UNSTARTED))
            self._ended(replica)

    def _wait_for_hosts(self, replica: _Replica) -> None:
        self.supervisor.placed(replica.number)
        if (verdict := self.supervisor.stop_waiting(replica.number, self._loop.now())) is not None:
            replica.view.waiting = ""
            if verdict.state is not ProcessState.DONE:
                replica.view.reason = verdict.reason
                self._record(replica, Diagnosis(FailureCause.NOT_STARTED))
            self._state_changed(replica)
            return
        # With --replicas MIN:MAX it is said once that a replica has no hosts, and otherwise again and again.
        is_optional = sum(not other.view.waiting for other in self._replicas.values()) >= (
            self._view.min_replicas or len(self._replicas)
        )
        if replica.view.is_optional != is_optional or (
            not is_optional and self._loop.now() >= replica.warn_at
        ):
            replica.view.is_optional = is_optional
            replica.warn_at = self._loop.now() + REPEAT_S
            say(f"replica {replica.number} {replica.view.waiting}")
            self._publish(replica)
        life = replica.view.life
        self._loop.after(RETRY_S, lambda: self._start(replica) if replica.view.life == life else None)

    def revive(self, number: Replica) -> str:
        """Restart a replica that the launcher had abandoned, and reset its failure counts. Return "" on
        success, or else the reason why it cannot be restarted."""
        replica = self._replicas.get(number)
        if replica is None:
            return f"the job has no replica {number}"
        if self.supervisor.is_ending:
            return "the job is ending"
        if not self.supervisor.revive(number):
            return f"replica {number} is {STATE_WORDS[replica.state]}, and needs no reviving"
        replica.view.life += 1
        self._state_changed(replica)
        self._start(replica)
        return ""

    def adopt(self, number: Replica, life: int, processes: dict[Position, Process]) -> bool:
        """Take over ranks that an earlier launcher started. Returns False if they are not the newest life."""
        replica = self._replicas.get(number)
        if replica is None or replica.status.started_s is not None or replica.view.life != life + 1:
            return False
        if replica.state is not ProcessState.RESTING:
            return False
        replica.view.life = life
        replica.view.waiting = ""
        missing = tuple(position for position in range(self._view.ranks) if position not in processes)
        self.supervisor.started(number, self._loop.now(), missing)
        self.supervisor.stalls.adopted(number)
        for position, process in processes.items():
            self._watch(replica, position, process)
        self._state_changed(replica)
        return True

    def _watch(self, replica: _Replica, position: Position, process: Process) -> None:
        replica.processes[position] = process
        self._hosts.watch(process, partial(self._exited, replica, replica.view.life, position))
        replica.running.add(position)

    def _grow(self, loss: GpuLoss) -> None:
        """Tell a replica that runs on fewer GPUs to restart, if more are available now."""
        self._loop.after(GROW_S, partial(self._grow, loss))
        supervisor = self.supervisor
        for number, replica in self._replicas.items():
            leader = replica.view.leader
            if (
                self.supervisor.is_ending
                or leader is None
                or leader.life != replica.view.life
                or not supervisor.may_grow(number)
            ):
                continue
            may_pad = not replica.status.shrunk_failures
            if loss.can_grow(number, len(replica.status.missing), supervisor.shrink_refusal(number), may_pad):
                supervisor.set_growing(number, True)
                self._tell(leader, "grow", partial(self._told_to_grow, number))

    def _told_to_grow(self, number: Replica, refusal: str) -> None:
        if refusal:
            self.supervisor.set_growing(number, False)

    # -- ending --------------------------------------------------------------------------------

    def _exited(self, replica: _Replica, life: int, position: Position) -> None:
        """Record a rank's exit, and end the life if that rank failed or was the last. Only the first failure
        and the last exit need a look at all ranks, of which there may be thousands."""
        if life != replica.view.life or replica.state not in ALIVE:
            return
        replica.running.discard(position)
        status = replica.processes[position].poll()
        if not replica.running:
            self._ended(replica)
        elif status == FOR_GOOD and self.supervisor.may_export(replica.number):
            pass  # the last exit, another failure or the hang limit ends the life
        elif status and replica.state is ProcessState.RUNNING:
            if self._gpu_loss is None or self._inquest.has_lost_gpu(replica.number, position, status):
                self._ended(replica)
            else:  # it may only have lost a peer, whose exit will show that its GPU is lost
                self._loop.after(VERDICT_S, partial(self._verdict_is_due, replica, life))

    def _verdict_is_due(self, replica: _Replica, life: int) -> None:
        if (replica.view.life, replica.state) == (life, ProcessState.RUNNING):
            self._ended(replica)

    def _ended(self, replica: _Replica) -> None:
        """Handle the exits of a replica's ranks: kill the rest if one has failed, and clean up once all have
        exited."""
        failed = {p: status for p, x in replica.processes.items() if (status := x.poll())}
        if failed and replica.state is ProcessState.RUNNING:
            if not (self._have_only_waited(replica, failed) and self._fail_for_error(replica, failed=failed)):
                replica.failed = failed
                self._fail(replica, self._diagnose(replica))
        if all(process.poll() is not None for process in replica.processes.values()):
            self._report_progress(replica)
            end = self.supervisor.succeeded(self._hosts.is_reclaimed(replica.number))
            if end is not None and replica.state is ProcessState.RUNNING:
                self._fail(replica, end)
            self._leave(replica)

    def _have_only_waited(self, replica: _Replica, failed: dict[Position, int]) -> bool:
        """Whether a time limit has ended the ``failed`` ranks, while one with an error could not exit."""
        if (error := replica.status.life.blocked_exit.error) is None:
            return False
        if set(failed.values()) == {AGAIN}:  # at the full limit, a rank's watchdog ends it with that status
            return error.status != AGAIN
        number = replica.number
        return not self._view.incarnation(number) and self._inquest.have_timed_out(number, failed, error)

    def _diagnose(self, replica: _Replica) -> LifeEnd:
        """Log the crashes of the replica's ranks, and return a ``LifeEnd`` that says why it failed."""
        number = replica.number
        incarnation = self._view.incarnation(number)
        for position, status in replica.failed.items():
            if status not in (AGAIN, FOR_GOOD):
                self._log("crash", number, incarnation, position, describe_exit(status))
        # After a notice no GPU counts as lost, because a scheduler then kills healthy ranks.
        lost = {} if self.supervisor.is_ending else self._inquest.record_lost_gpus(number, replica.failed)
        self._report_progress(replica)
        is_ordinary = not replica.status.missing and all(replica.processes[p].pid for p in replica.failed)
        end = self._inquest.life_end(
            number, replica.failed, lost, self.supervisor.script.is_plain, is_ordinary
        )
        if replica.status.growing and not lost and AGAIN in replica.failed.values():
            return end._replace(reason=GROWS)
        return end

    def _fail_for_error(
        self, replica: _Replica, overdue: LifeEnd | None = None, failed: dict[Position, int] | None = None
    ) -> bool:
        """If a rank has raised an error and has not exited, end the life as if it had. Return whether so.
        ``failed`` has the ranks that a time limit has ended meanwhile."""
        if (error := self.supervisor.take_error(replica.number)) is None:
            return False
        self._inquest.cannot_exit(replica.number, error)
        replica.failed = {error.position: error.status}
        end = self._diagnose(replica)._replace(limit=overdue.limit if overdue else None)
        why = f"; {overdue.reason}" if overdue else ""
        if failed and set(failed.values()) != {AGAIN}:  # that timeout may be what the user must raise
            line = self._inquest.how_it_ended(replica.number, *min(failed.items()))
            why = f"; then a collective failed: {line}"
        say_error(f"replica {replica.number} failed: {end.reason}{why}")
        self._fail(replica, end)
        return True

    def _end_overdue(self, replica: _Replica, end: LifeEnd) -> None:
        has_own_cause = end.culprit is not None or end.code is FailureCause.LOST_HOST
        if has_own_cause or not self._fail_for_error(replica, end):
            self._fail(replica, end)

    def _fail(self, replica: _Replica, end: LifeEnd) -> None:
        """Report the replica's failure to the supervisor, and end its remaining processes. ``_leave`` runs
        once they have all exited."""
        for other in self._replicas.values():  # the verdict also depends on whether the others have joined
            self._report_progress(other)
        replica.view.failed_at = time.time()
        self.lost_time.stalls.fault(self._loop.now())
        verdict = self.supervisor.failed(replica.number, end, self._loop.now())
        if end.how in (Ended.KILLED, Ended.HUNG) and not self.supervisor.is_ending:  # no rank can say it
            say_error(f"replica {replica.number} failed: {with_remedy(end)}")
        if verdict.bad_node:
            self._hosts.exclude(
                verdict.bad_node, f"replica {replica.number} keeps failing there: {end.reason}"
            )
        if not verdict.grace_s:
            self._kill(replica, replica.view.life)
            return
        if not self._view.has_given_notice:
            self._hosts.interrupt(replica.number, signal.SIGTERM)
        self._loop.after(verdict.grace_s, partial(self._kill, replica, replica.view.life))

    def _kill(self, replica: _Replica, life: int) -> None:
        if replica.view.life == life:
            for process in replica.processes.values():
                process.kill()
            self._loop.after(KILL_S, lambda: self._check_killed(replica, life))

    def _report_progress(self, replica: _Replica) -> None:
        """Tell the supervisor that a running replica has joined the job, or else how far its script is."""
        if replica.state is not ProcessState.RUNNING:
            return
        if incarnation := self._view.incarnation(replica.number):
            self.supervisor.registered(replica.number, incarnation)
        else:
            self.supervisor.see_steps(replica.number, self._steps(replica.number))

    def _withdraw_blames(self, passed: Step | None = None) -> None:
        """Stop blaming the hosts that the supervisor acquits, now that the job has ``passed`` a step."""
        if self._withdrawals:
            training = (n for n in self._replicas if self._view.commits(n, self._loop.now()))
            nodes = {node for n in training for node in self._hosts.nodes_of(n)}
            for blame in self.supervisor.acquit(passed, nodes):
                self._withdrawals[blame]()
            self._withdrawals = {blame: self._withdrawals[blame] for blame in self.supervisor.blames}

    def _check_killed(self, replica: _Replica, life: int) -> None:
        """Poll killed processes whose exit was not reported. Such a process may hang in the kernel, or there
        may have been no file descriptor left to watch it."""
        if (replica.view.life, replica.state) != (life, ProcessState.ENDING):
            return
        there = [str(process.pid) for process in replica.processes.values() if process.poll() is None]
        if there:
            say(f"replica {replica.number} waits for process {', '.join(there)}, killed {KILL_S:g} s ago")
        self._ended(replica)
        self._loop.after(KILL_S, lambda: self._check_killed(replica, life))

    def _leave(self, replica: _Replica) -> None:
        """End the lease of a replica whose processes are all gone, and restart it if it is to come back."""
        number = replica.number
        self.supervisor.see_due(number, self._vitals(number).due)
        verdict = self.supervisor.gone(number)
        # A leave that was announced, as after a notice, to grow or for the next phase, is no failure.
        life = replica.status.life
        is_announced = life.announced is not None or life.cause is Cause.PLANNED
        has_left = is_announced and set(replica.failed.values()) == {AGAIN}
        found = Charge()
        if verdict.state is not ProcessState.DONE and replica.processes and not has_left:
            verdict, found = self._charge(replica, verdict)
        elif verdict.state is ProcessState.DONE and life.end is not None:
            self._log("hangs", number, self._view.incarnation(number), life.end.culprit or 0)
        restarts = verdict.state is ProcessState.RESTING
        if verdict.state is not ProcessState.DONE:  # what a script has left running may be an upload
            self._hosts.sweep(number, lambda: None)  # frees the GPUs even if no further life follows
        incarnation = self._view.incarnation(number)
        self.end_lease(number)
        if life.end is not None:
            replica.view.reason = verdict.reason
            self._note_end(replica, life.end, found)
        self._log("exit", number, incarnation, verdict.reason, restarts)
        self._withdraw_blames()
        replica.processes.clear()
        replica.running.clear()
        replica.failed = {}
        replica.view.ordered = None
        replica.warn_at = 0.0
        replica.view.prompt = ""
        if restarts:
            replica.view.life += 1
            rest_s = self.supervisor.next_rest_s(number, self._loop.now())
            replica.rest = self._loop.after(rest_s, partial(self._end_rest, replica))
        self._state_changed(replica)

    def end_lease(self, number: Replica) -> None:
        """End the lease of the replica's present life, whose processes must be gone."""
        if incarnation := self._view.incarnation(number):
            self._ask(s.Expire(MemberId(number, incarnation)))

    def _charge(self, replica: _Replica, verdict: Verdict) -> tuple[Verdict, Charge]:
        """Record a replica's failure against the hosts that caused it. Return the restart decision
        ``verdict``, with a more precise reason if the diagnosis found one, and the ranks at fault."""
        number = replica.number
        incarnation = self._view.incarnation(number)
        stepped = self.supervisor.script.count.step > 0
        found = self._inquest.charge(number, replica.processes, replica.failed, bool(incarnation), stepped)
        if (end := replica.status.life.end) and end.culprit is not None and found.cause != "hardware":
            found = Charge((end.culprit,), "hang")
        if self._inquest.found_quit:
            self.supervisor.debugger_quit(number)
        if self.supervisor.may_blame(number):
            withdrawals = self._hosts.charge(number, found, found.reason or verdict.reason)
            for blame in self.supervisor.blamed(number, withdrawals):
                self._withdrawals[blame] = withdrawals[blame.node]
        was_ended_as_hung = not (replica.failed or self.supervisor.is_ending)
        if found.cause == "hang" or was_ended_as_hung:
            self._log("hangs", number, incarnation, min(found.positions, default=0))
        return verdict._replace(reason=explained(verdict, found, bool(incarnation), was_ended_as_hung)), found

    def _note_end(self, replica: _Replica, end: LifeEnd, found: Charge) -> None:
        """Give the journal the cause of a life's ``end``, and record it unless it was intended."""
        number, life = replica.number, replica.status.life
        was_asked = life.announced is Cause.PREEMPTED
        loss = self._hosts.host_loss(number)
        ordered = replica.view.ordered if replica.status.life.cause is Cause.STALLED else None
        diagnosis = diagnose(Evidence(end, replica.failed, found, loss, ordered, was_asked))
        may_still_run = bool(self._hosts.given_up(number))
        self._log("cause", number, self._view.incarnation(number), diagnosis.code.value, may_still_run)
        if life.cause is Cause.JOB_ENDS and not life.incarnation:
            return  # a script without a Trainer may answer the launcher's signal with any status
        # One record of the whole job stands for the replicas that leave with it.
        has_obeyed = diagnosis.code in (FailureCause.LEFT, FailureCause.PREEMPTED)
        is_intended = has_obeyed and life.cause in (Cause.JOB_ENDS, Cause.PLANNED)
        if not (is_intended or end.how is Ended.PHASE_OVER):
            self._record(replica, diagnosis)

    def _record(self, replica: _Replica, diagnosis: Diagnosis) -> None:
        outcome: Outcome = "job_ended"
        if replica.state is ProcessState.AWAY:
            outcome = "given_up"
        elif self.supervisor.may_start(replica.number):
            outcome = "restarted"
        # The reason for giving a replica up says more.
        reason = diagnosis.reason if diagnosis.reason and outcome != "given_up" else replica.view.reason
        hosts = (self._inquest.host_of(replica.number, position) for position in diagnosis.positions)
        failure = JobFailure(
            time.time(),
            replica.number,
            diagnosis.code,
            reason,
            outcome,
            restart=replica.view.life,
            step=self.step,
            ranks=tuple(map(rank_of, diagnosis.positions)),
            hosts=tuple(dict.fromkeys(hosts)),
            limit=diagnosis.limit,
        )
        self.history.add(failure)

    def _state_changed(self, replica: _Replica) -> None:
        if self.supervisor.script.is_plain:  # the launcher may end before its next report
            self._publish_job()
        self._publish(replica)
        self._changed(replica.number)
        for number in self.supervisor.last_tries():
            self._end_rest(self._replicas[number])

    def _publish(self, replica: _Replica) -> None:
        """Put the replica's state into the store, where ``fthsdp status`` reads it."""
        nodes = self._hosts.nodes_of(replica.number)
        report = Report(
            "launcher",
            replica.number,
            replica.view.life + 1,
            time.time(),
            replica.state.value,
            waiting="" if replica.view.is_optional else replica.view.waiting or replica.view.prompt,
            hosts=tuple(nodes[:HOSTS]),
            host_count=len(nodes),
            records=self.history.latest(replica.number),
        )
        self._client.publish(fitted(report))

    def _refresh_reports(self) -> None:
        """Publish the spare nodes when they change, and all replicas' states when the store reconnects."""
        self._loop.after(REPORT_S, self._refresh_reports)
        fresh = self._client.up and not self._store_has_reports
        self._store_has_reports = self._client.up
        for replica in self._replicas.values() if fresh else ():
            self._publish(replica)
        for replica in self._replicas.values():
            self._report_progress(replica)
        if self._client.up:
            self._publish_job()
        self._show_metrics()
        self.history.store()
        spares = self._hosts.spares()
        if spares is not None and (fresh or spares != self._spares):
            self._spares = spares
            self._client.publish(spares_report(*spares))

    def _publish_job(self) -> None:
        now = self._loop.now()
        totals = self.lost_time.totals(now)
        phase = (
            "" if not self.supervisor.script.is_plain else STOPPED if self._view.has_given_notice else PLAIN
        )
        loop = (
            ""
            if self._view.head and self._view.head.finished
            else short(self.supervisor.progress.crash_loop(now))
        )
        save = self.history.current.newest_save
        report = Report(
            JOB,
            WHOLE_JOB,
            0,
            time.time(),
            phase,
            self.supervisor.progress.highest,
            lost=totals.lost,
            waiting=loop,
            saved=(save.name, save.time) if save else None,
            useful_s=totals.useful_s,
            records=self.history.latest(WHOLE_JOB),
            counts=self.history.current.counts,
        )
        self._client.publish(fitted(report))

    def _show_metrics(self) -> None:
        running = [number for number in self._replicas if self._view[number].state is ProcessState.RUNNING]
        totals = None
        if self._view.head is not None or self.lost_time.earlier.steps:  # only a Trainer's job has either
            members = set(self._view.head.plan.contributors if self._view.head else ())
            running = [
                number for number in running if MemberId(number, self._view.incarnation(number)) in members
            ]
            totals = self.lost_time.totals(self._loop.now())
        history = self.history.current
        self._monitoring.show(Snapshot(self.step, len(self._replicas), len(running), history, totals))

    def _store_lost_time(self) -> None:
        self._loop.after(ACCOUNT_S, self._store_lost_time)
        self.lost_time.store(self._loop.now())

    def give_notice(self, number: int = signal.SIGTERM) -> None:
        """Send SIGTERM to all ranks, so that each replica exits, after saving its state if no other has it.
        A script without a Trainer gets the signal ``number``. ``close`` kills the processes that remain."""
        self.supervisor.end_job()
        self._view.has_given_notice = True
        for replica in self._replicas.values():
            self._report_progress(replica)
            if self.supervisor.script.is_plain:
                self._publish_job()
                if replica.state is ProcessState.RUNNING:
                    self._hosts.interrupt(replica.number, number)
                continue
            for process in replica.processes.values():
                if process.poll() is None:
                    process.terminate()

    def close(self) -> None:
        """Kill all remaining processes, and disconnect from the store."""
        self.supervisor.closed()
        self.lost_time.store(self._loop.now())
        self.history.end_launch()
        kill_all(process for replica in self._replicas.values() for process in replica.processes.values())
        self._client.drain(DRAIN_S)
        self._client.close()
        self._monitoring.close()

    # -- the store, the log --------------------------------------------------------------------

    def _ask(self, request: s.Request) -> None:
        self._calls += 1
        self._client.ask(self._calls, request)

    def _answered(self, call: int, answer: s.Answer) -> None:
        self._store_outages.heard()
        self.earlier_stop.answered(call, answer)

    def _watched(self, change: s.Change) -> None:
        if isinstance(change, s.HeadChanged):
            self._store_outages.heard()
            before = self._view.head
            self._view.head = change.head
            self.history.see(change.head)
            for replica in self._replicas.values():
                self._report_progress(replica)
            for number in self.supervisor.see_head(change.head, self._loop.now()):
                self._state_changed(self._replicas[number])
            self._stall_note.update()
            if before is not None:
                self.lost_time.see(before, change.head, self._loop.now())
            self._view.see_commit(self.lost_time.committed_s, self.lost_time.stalls.expected)
            if before is not None:
                if change.head.end.step > before.end.step:
                    self._withdraw_blames(passed=before.end.step)
                    for member in change.head.end.contributors:
                        if member.replica in self._replicas:
                            self._replicas[member.replica].view.ordered = None
                self._follow_orders(before, change.head)
            if step := self.history.current.lost_stop:  # at each head, since a commit may come first
                with contextlib.suppress(ConfigError):
                    told = stop(change.head, step if step > change.head.end.step else None)
                    self._ask(s.Cas(*change.head.order, told))
        elif isinstance(change, s.RecordChanged):
            self._view.see_record(change)
        elif isinstance(change, s.LeaseChanged) and self._view.see_lease(change):
            self._joined()
            replica = self._replicas[change.member.replica]
            if self._gpu_loss and replica.state is ProcessState.RUNNING and not replica.status.missing:
                self._gpu_loss.whole_life_joined(replica.number)

    def _follow_orders(self, before: Head, head: Head) -> None:
        """Restart the abandoned replicas that an operator names in ``head``, and print a new order to
        stop."""
        if head.steering.goal is not None and head.until != before.until:
            inform(f"the job was told to stop after step {head.until}")
        if head.steering.revive is not None and head.steering.revive != before.steering.revive:
            for number in head.steering.revive[1]:
                inform(f"an operator asks to revive replica {number}")
                if refusal := self.revive(number):
                    say(f"replica {number} is not revived: {refusal}")

    def _end_stuck_lives(self) -> None:
        self._loop.after(POLL_S, self._end_stuck_lives)
        for number, replica in self._replicas.items():
            if replica.state is not ProcessState.RUNNING:
                continue
            vitals = self._vitals(number)
            self._publish_prompt(replica, vitals)
            if vitals.condition is Condition.UNREACHABLE and self._view.contributes(number):
                self.lost_time.lacked_store(self._loop.now() - POLL_S, self._loop.now())
            if self.supervisor.needs_lease(number, vitals):
                self._ask(s.Renew(MemberId(number, self._view.incarnation(number)), Timeouts().lease))
            if (stuck := self.supervisor.poll(number, vitals, self._client.up)) is None:
                continue
            end = LifeEnd(stuck.reason, Ended.HUNG, culprit=stuck.culprit, code=stuck.code, limit=stuck.limit)
            if stuck.can_save:
                replica.view.ordered = end
                self._order_stop(number)
            else:
                self._end_overdue(replica, end)

    def _publish_prompt(self, replica: _Replica, vitals: Vitals) -> None:
        """Show a debugger's prompt in the status. Within a Trainer's loop, the replica's leader does that."""
        line = ""
        if vitals.condition is Condition.DEBUGGED and not vitals.round_s:
            note = self._start_note(replica.number, vitals.position)
            line = prompt_line(vitals.position, note.place) if note else replica.view.prompt
            line = line or prompt_line(vitals.position, "")
        if line != replica.view.prompt:
            replica.view.prompt = line
            self._publish(replica)

    def _end_hung_lives(self) -> None:
        supervisor = self.supervisor
        self._loop.after(supervisor.look_s, self._end_hung_lives)
        for number, replica in self._replicas.items():
            if replica.state is not ProcessState.RUNNING:
                continue
            self._report_progress(replica)
            if (
                replica.status.is_leased
                and MemberId(number, self._view.incarnation(number)) not in self._view.leased
            ):
                supervisor.leased(number, False)  # an adopted life may have lost it before
            works = supervisor.may_be_idle(number) and self._hosts.computes(number)
            if (end := supervisor.look(number, works, self._client.up)) is not None:
                if (
                    replica.status.life.idle_looks
                    and (position := min(replica.running, default=None)) is not None
                ):
                    pid = self.pid(number, position)
                    say(f"rank {position} of replica {number} (process {pid}) does not exit")
                self._end_overdue(replica, end)
            elif works and (stall := supervisor.stall(number)):
                say(f"replica {number} {stall}; it is not ended, because its processes still work")

    def _log(self, kind: str, replica: Replica, incarnation: int, *fields: object) -> None:
        """Write an entry to the journal, unless the life never registered and so has no incarnation."""
        if self._journal is not None and incarnation:
            try:
                entry = [kind, self._journal.now(), replica, incarnation, *fields]
                RUN_FOLDER.sooner_or_later(partial(self._journal, entry))
            except OSError as error:  # the job is worth more than its log
                say(f"the launcher's journal may lack the {kind} of replica {replica}: {error}")

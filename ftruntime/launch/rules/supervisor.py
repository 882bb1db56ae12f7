"""The restart policy: it decides when a replica is ended, restarted, given up, shrunk and grown, and when the
job cannot go on. It is a state machine without I/O.

The real launcher (``launcher.py``) and the emulated one both tell it what happened and carry out its answers,
so the fuzzer runs the rules that real jobs run.

    state    leaves to  when
    -------  ---------  --------------------------------------------------------------------------
    RESTING  RUNNING    its delay is over and it has hosts: all ranks start as the next life
             AWAY       an operator retires it, or the job ends while it waits as the main replica
             DONE       it has no hosts, and the others have finished the job
    RUNNING  ENDING     a rank died, left or could not start, or the replica is stuck
             RUNNING    a scheduler starts another life beside the present one
             DONE       every rank ended well
             AWAY       the launcher closes
    ENDING   RESTING    all of its processes are gone
             AWAY       the same, after a rank left for good or the replica was given up
             DONE       the same, if it hung while the others have finished and exported the job
    AWAY     RESTING    an operator revives it

A replica is given up after ``tries`` failures that the job does not get past (``job_progress.py``), or in a
row at its start (``restart_policy.py``) unless another replica shows that the script can start.
``failure.py`` lists which ends count. Once the job is ending, none does, and nothing is started.
"""

import enum
import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from ftruntime.health.failure_causes import FailureCause, Limit
from ftruntime.health.heartbeat import Condition, DueSteps, RankError, Vitals
from ftruntime.health.limits import HANG_S, NOTICE_S
from ftruntime.health.step_count import StepCount
from ftruntime.protocol.config import Timeouts
from ftruntime.protocol.ending import main_replica
from ftruntime.protocol.head import Head, Status
from ftruntime.protocol.ids import Incarnation, Lineage, MemberId, Position, Replica, Step

from ._blocked_exit import BlockedExit
from .due_work import DueWork
from .failure import Cause, Ended, Failure
from .job_progress import JobProgress, OpenFailure
from .join_deadline import LOOKS, JoinDeadlines
from .plain_script import PlainScript
from .restart_policy import QUICK_S, RestartPolicy
from .stalls import FULL, Stalls

TRIES: Final = 5  # the default of ``fthsdp launch --tries``
SHRUNK_TRIES: Final = 2  # shrunk lives in a row that may fail before a whole one is tried
LOST_HOST_S: Final = 55.0  # for a silent host of the only copy, while its others show that the network works
STRAGGLING_S: Final = 10.0  # a rollback waits so long, so that the restarts of one failure train together
NO_EXPORT: Final = (
    "it is the main replica, and has no hosts for the code after the loop: launch the job again"
)


class ProcessState(enum.Enum):
    RESTING = "resting"
    RUNNING = "running"
    ENDING = "ending"
    AWAY = "away"
    DONE = "done"


_S = ProcessState
TRANSITIONS: Final = {
    _S.RESTING: (_S.RUNNING, _S.AWAY, _S.DONE),
    _S.RUNNING: (_S.ENDING, _S.RUNNING, _S.DONE, _S.AWAY),
    _S.ENDING: (_S.RESTING, _S.AWAY, _S.DONE),
    _S.AWAY: (_S.RESTING,),
    _S.DONE: (),
}
ALIVE: Final = (_S.RUNNING, _S.ENDING)  # the replica has processes
FINAL: Final = (_S.AWAY, _S.DONE)


class Limits(NamedTuple):
    """Holds the limits of a job. ``tries`` and ``max_restarts`` are None unless the user has given them.

    hosts_s:        how long a job that cannot train waits for hosts
    first_hosts_s:  the same before its first failure
    is_plain:       the script is expected to have no Trainer
    """

    tries: int | None = None
    max_restarts: int | None = None
    hang_s: float = HANG_S
    notice_s: float = NOTICE_S
    hosts_s: float = HANG_S
    first_hosts_s: float = math.inf
    is_plain: bool = False


class Verdict(NamedTuple):
    """Holds the decision on an ended replica: its next ``state``, the reason, and any node to avoid. Its
    remaining ranks get SIGTERM and ``grace_s`` to exit, or with 0 are killed at once."""

    reason: str
    state: ProcessState
    bad_node: str = ""
    grace_s: float = 0.0


class Blame(NamedTuple):
    """Names a ``node`` that is blamed for a ``failure`` until the job shows it to be innocent. If the
    failure ``is_own``, another replica has shown that the script starts, whatever it has met before."""

    failure: OpenFailure
    node: str
    is_own: bool = False


class Backoff(NamedTuple):
    """Holds the delays before restarts. After a life of at least ``short_s`` the delay is ``rest_s``. After a
    shorter one it is ``first_s``, doubled for each further short life in a row up to ``longest_s``. With
    ``first_is_free``, there is no delay until the second short life in a row."""

    rest_s: float
    first_s: float
    longest_s: float
    short_s: float = QUICK_S
    first_is_free: bool = False


FINISHED: Final = Verdict("it has trained to the end", ProcessState.DONE)


@dataclass
class Life:
    """What the supervisor knows about the newest life of a replica."""

    incarnation: Incarnation = 0  # 0 until it has joined the job
    announced: Cause | None = None  # why it has said that it will leave
    has_left_loop: bool = False
    lineage: Lineage | None = None  # of the state that it has last reported
    is_paused: bool = False  # it is in no round; only its heartbeat says whether it is timed
    is_debugged: bool = False  # a debugger's prompt has no time limit
    has_lost_lease: bool = False
    may_miss_order: bool = False  # the finished job was told to go on, and it has not trained since
    idle_looks: int = 0  # in a row, since the script has left its loop
    waiting_looks: int = 0  # in a row in its loop without a commit, since another replica has exited
    advances: int = 0  # of its last ``Vitals``
    is_saving: bool = False  # likewise
    due: DueSteps = field(default_factory=DueSteps)
    blocked_exit: BlockedExit = field(default_factory=BlockedExit)
    end: Failure | None = None  # by the first diagnosis
    cause: Cause | None = None  # of its end
    failure: OpenFailure | None = None  # its end, if that was counted


class ReplicaStatus:
    """What the supervisor knows about one replica. Launchers read it, and only the supervisor changes it."""

    def __init__(self, tries: int) -> None:
        self.state = ProcessState.RESTING
        self.verdict = FINISHED
        self.started_s: float | None = None  # when the newest life began
        self.missing: tuple[Position, ...] = ()  # positions without a process in that life
        self.life = Life()
        self.has_failed = False  # in this launch
        self.growing = False  # that life was told to restart with more ranks
        self.placed = False  # the next life has its hosts, or has found that there are none
        self.lacks_hosts_since: float | None = None
        self.restarts = 0  # that count against ``max_restarts``
        self.retired = False
        self.policy = RestartPolicy(tries)
        self.shrunk_failures = 0  # in a row

    @property
    def registered(self) -> bool:
        return self.state in ALIVE and self.life.incarnation > 0

    @property
    def is_leased(self) -> bool:
        return self.state is ProcessState.RUNNING and self.registered and not self.life.has_lost_lease

    def move(self, state: ProcessState) -> None:
        assert state in TRANSITIONS[self.state], f"a replica cannot go from {self.state} to {state}"
        self.state = state

    def age_s(self, now: float) -> float:
        return 0.0 if self.started_s is None else now - self.started_s


class Supervisor:
    """Holds the state of all ``replicas`` of a job. With ``tries`` 0 no failures give a replica up.

    is_ending:  the job was preempted, interrupted or given up
    blames:     the nodes that may yet turn out to be innocent
    """

    def __init__(self, replicas: Iterable[Replica], backoff: Backoff, limits: Limits) -> None:
        self._backoff = backoff
        self._limits = limits
        self.tries = TRIES if limits.tries is None else limits.tries
        self._replicas = {number: ReplicaStatus(self.tries) for number in replicas}
        self._deadlines = JoinDeadlines(limits.hang_s, bool(limits.max_restarts) or limits.tries is not None)
        self.stalls = Stalls(limits.hang_s)
        self._round_began_s = 0.0
        self._head: Head | None = None
        self._first_failure_s: float | None = None
        self._one_is_done = False
        self.progress = JobProgress(self.tries, limits.hang_s)
        self.due_work = DueWork(self.tries)
        self.script = PlainScript(limits.is_plain, (limits.tries, limits.max_restarts) != (None, None))
        self.look_s = self._deadlines.interval_s
        self.is_ending = False
        self._quit: Replica | None = None
        self.blames: list[Blame] = []

    def __getitem__(self, number: Replica) -> ReplicaStatus:
        return self._replicas[number]

    @property
    def _is_finished(self) -> bool:
        return self._head is not None and self._head.finished

    @property
    def _only_restarts_count(self) -> bool:
        """Whether ``max_restarts`` is the only limit, as under torchrun."""
        return self.script.is_plain and self._limits.tries is None and self._limits.max_restarts is not None

    # -- starting ------------------------------------------------------------------------------

    def may_start(self, number: Replica) -> bool:
        return self[number].state is ProcessState.RESTING and not self.is_ending

    def started(self, number: Replica, now: float, missing: tuple[Position, ...] = ()) -> None:
        """Record that replica ``number`` is starting, without processes at the positions ``missing``."""
        replica = self[number]
        replica.move(ProcessState.RUNNING)
        replica.verdict = FINISHED
        replica.started_s = now
        replica.missing = missing
        replica.life = Life()
        replica.growing = replica.placed = False
        replica.lacks_hosts_since = None
        self._deadlines.started(number)
        self.stalls.started(number)
        self.script.see(StepCount())
        if not missing:
            replica.shrunk_failures = 0

    def registered(self, number: Replica, incarnation: Incarnation) -> None:
        """Record that the present life has joined the job."""
        self[number].life.incarnation = incarnation
        self._deadlines.joined(number)
        self.script.see(StepCount(has_trainer=True))

    def placed(self, number: Replica) -> None:
        """Record that the search for the replica's next hosts is over, even if it found too few. The replica
        will take no more spares."""
        self[number].placed = True

    def lacks_hosts(self, number: Replica, now: float) -> None:
        if self[number].lacks_hosts_since is None:
            self[number].lacks_hosts_since = now

    def is_needless(self, number: Replica) -> bool:
        """Whether another replica has finished, and this one need not return to export the model."""
        head = self._head
        if head is not None and not self.script.has_trainer:  # with nothing to train, none may have joined
            return self._one_is_done and number != 0
        exports = (
            head is not None and (head.finished or head.end.contributors) and main_replica(head) == number
        )
        return self._one_is_done and not exports

    def stop_waiting(self, number: Replica, now: float) -> Verdict | None:
        """End the wait of a replica that has no hosts, if the others have finished the job."""
        states = {replica.state for replica in self._replicas.values()}
        if ProcessState.DONE not in states or not states.isdisjoint(ALIVE):
            return None
        replica = self[number]
        why = "" if self.is_needless(number) else NO_EXPORT
        if why and self._waited_s(replica, now) <= self._limits.hosts_s:
            return None
        verdict = Verdict(why, ProcessState.AWAY) if why else FINISHED
        replica.move(verdict.state)
        return verdict

    # -- progress ------------------------------------------------------------------------------

    def see_head(self, head: Head, now: float) -> list[Replica]:
        """Take in the job's newest head. Return the resting replicas that are given up because of it."""
        before, self._head = self._head, head
        self.progress.see(head, now)
        self.stalls.see(head)
        if before is None or before.round != head.round:
            self._round_began_s = now
        if before is not None and before.finished and not head.finished:
            has_new_goal = head.steering.goal not in (None, before.steering.goal)
            for replica in self._replicas.values():  # a relaunch with more steps is no order
                replica.life.may_miss_order |= has_new_goal or head.rollback != before.rollback
        if before is not None and head.end.step > before.end.step:
            for replica in self._replicas.values():
                replica.life.waiting_looks = 0
            for member in head.end.contributors:
                if member.replica in self._replicas:
                    self[member.replica].policy.proved = True
                    self[member.replica].life.may_miss_order = False
        late = [n for n in self._replicas if head.finished and self.progress.misses_the_end(n)]
        late = [number for number in late if self[number].state is ProcessState.RESTING]
        for number in late:
            self.retire(number)
        return late

    def see_steps(self, number: Replica, count: StepCount) -> None:
        """Take in the optimizer steps of a running replica. They count only if it has no Trainer."""
        self.script.see(count)
        if self.script.count.step:
            self.progress.see_steps(count)
            self[number].policy.proved = True
            self[number].policy.reset_backoff()  # nobody trains while it rests
        if self.script.count.signs:
            self._deadlines.see(number, count)

    def see_due(self, number: Replica, due: DueSteps | None) -> None:
        """Take in the replica's evaluations and exports, at the latest just before ``gone``."""
        life = self[number].life
        if due is not None and due != life.due:
            self.due_work.see(life.due, due)
            life.due = due

    def announced(self, number: Replica, cause: Cause) -> None:
        """Record that the present life will leave for ``cause``."""
        self[number].life.announced = cause

    def left_loop(self, number: Replica) -> None:
        self[number].life.has_left_loop = True

    def holds(self, number: Replica, lineage: Lineage) -> None:
        self[number].life.lineage = lineage

    def paused(self, number: Replica, is_paused: bool) -> None:
        self[number].life.is_paused = is_paused

    def leased(self, number: Replica, is_live: bool) -> None:
        self[number].life.has_lost_lease = not is_live

    # -- hangs ---------------------------------------------------------------------------------

    def poll(self, number: Replica, vitals: Vitals, has_store: bool = True) -> Failure | None:
        """Return why a running replica is stuck, if it is. Call this every ``stalls.POLL_S``. Without the
        store, an outage may explain any wait."""
        life = self[number].life
        life.is_saving = vitals.is_saving
        self.see_due(number, vitals.due)
        if self.is_ending:
            return None
        life.is_debugged = vitals.condition is Condition.DEBUGGED
        if vitals.advances != life.advances:
            life.advances = vitals.advances
            self._deadlines.advanced(number)
        is_cut_off = vitals.condition is Condition.UNREACHABLE and not self[number].is_leased
        if self._is_superfluous(number) and (is_cut_off or self._deadlines.is_overdue(number)):
            reason = "it shows no sign of life, and the others have finished the job"
            code = FailureCause.LOST_HOST if is_cut_off else FailureCause.START_TIMEOUT
            return Failure(reason, code=code)
        self.stalls.identified(MemberId(number, life.incarnation))
        timed = vitals if self._is_timed(life, vitals) else Vitals()
        if not has_store:
            timed = Vitals(Condition.UNREACHABLE)
        stalled = self.stalls.poll(number, timed, lambda: self._is_expendable(number))
        has_head = has_store and self._head is not None
        is_expendable = vitals.cleanup is not None and has_head and self._is_expendable(number)
        return life.blocked_exit.poll(vitals, self._limits.hang_s, is_expendable) or stalled

    def blocked_error(self, number: Replica) -> RankError | None:
        """Return the error after which a rank has not exited, unless the life was to end anyway."""
        life = self[number].life
        return None if self.is_ending or life.announced is not None else life.blocked_exit.error

    def needs_lease(self, number: Replica, vitals: Vitals) -> bool:
        """Whether the launcher must renew the replica's lease. Its leader cannot while a call holds the GIL,
        and a rollback would then give up the newest state long before the full limit."""
        head, life = self._head, self[number].life
        if head is None or head.status is not Status.RECOVERING or vitals.condition is not Condition.SILENT:
            return False
        holds = (
            MemberId(number, life.incarnation) in head.end.contributors or life.lineage == head.end.lineage
        )
        return holds and not (self.is_ending or self._is_expendable(number))

    def _is_expendable(self, number: Replica) -> bool:
        """Whether the replica's end would lose no step. A holder that stalls too, as in an outage of their
        file server, that is paused, or that is about to leave, is no backup."""
        head = self._head
        assert head is not None, "stalls are judged once there is a head"
        if head.stored(head.end.lineage) or self._is_superfluous(number):
            return True
        planned = set(head.plan.contributors if head.status is Status.RUNNING else ())
        for other, replica in self._replicas.items():
            life = replica.life
            holds = MemberId(other, life.incarnation) in planned or life.lineage == head.end.lineage
            stays = replica.is_leased and life.announced is None and not life.is_paused
            if other != number and holds and stays and self.stalls.is_healthy(other):
                return True
        return False

    def _is_timed(self, life: Life, vitals: Vitals) -> bool:
        """Whether ``vitals`` may show a stall. Outside its loop, ``look`` judges a life that runs."""
        if vitals.condition is not Condition.SUSPENDED:
            return life.incarnation > 0 and not (life.has_left_loop and vitals.condition is Condition.BUSY)
        # Without a checkpoint, what a script exports after its loop is all that remains of the job.
        is_after_loop = life.incarnation > 0 and not vitals.round_s
        return self.script.has_trainer and (self._is_saved or not is_after_loop)

    @property
    def _is_saved(self) -> bool:
        return (
            self._head is not None and self._head.finished and bool(self._head.stored(self._head.end.lineage))
        )

    def _is_superfluous(self, number: Replica) -> bool:
        """Whether the job has ended without this replica, which lacks its last state. No rollback can follow
        once that state is saved, or another replica has exited with it (``protocol/ending.py``)."""
        head = self._head
        if head is None or not head.finished or self[number].life.lineage == head.end.lineage:
            return False
        exited_with = (one.life.lineage for one in self._replicas.values() if one.state is ProcessState.DONE)
        return self.is_needless(number) and (self._is_saved or head.end.lineage in exited_with)

    def is_awaited_in_vain(self, number: Replica, now: float) -> bool:
        """Whether a rollback or the job's end waits for a replica that has died with its state."""
        head, replica = self._head, self[number]
        if head is None or replica.registered or not replica.has_failed:
            return False
        lacks_hosts = replica.lacks_hosts_since is not None
        if head.finished:
            return lacks_hosts and self._is_saved and main_replica(head) != number
        return head.status is Status.RECOVERING and now - self._round_began_s > STRAGGLING_S

    def may_be_idle(self, number: Replica) -> bool:
        """Whether ``look`` needs to know if the replica's processes work, which is costly to find out."""
        life = self[number].life
        return self._deadlines.awaits(number) or life.has_left_loop or life.has_lost_lease

    def look(self, number: Replica, works: bool, has_store: bool) -> Failure | None:
        """Return why a running replica must be ended as hung, if it must. Call this every ``look_s``. Only
        the store knows who has joined and who has a lease, so those deadlines wait for it."""
        life = self[number].life
        if self.is_ending or life.is_debugged:
            return None
        if self._deadlines.awaits(number):
            is_plain = self.script.is_plain or self.script.count.signs > 0
            is_over = self._is_finished and self._one_is_done
            if not has_store or not (reason := self._deadlines.look(number, works, is_plain, is_over)):
                return None
            code = FailureCause.HANG if self.script.count.signs else FailureCause.START_TIMEOUT
            return Failure(reason, Ended.HUNG, code=code, limit=Limit(FULL, self._deadlines.missed_s))
        waits = has_store and self[number].is_leased and not (life.is_paused or life.has_left_loop)
        life.waiting_looks = life.waiting_looks + 1 if waits and self._one_is_done else 0
        has_finished = self._is_finished and life.has_lost_lease
        is_quiet = not (works or life.is_saving)
        life.idle_looks = life.idle_looks + 1 if (has_finished or life.has_left_loop) and is_quiet else 0
        # A replica that has left its loop early may first have to save.
        is_idle = (life.idle_looks - LOOKS) * self.look_s > (0 if has_finished else self._limits.notice_s)
        if not is_idle:
            return None
        limit = Limit(FULL, self._limits.hang_s)
        idle = f"has been idle for {limit.seconds:g} s without exiting ({FULL})"
        # Without the last state it has frozen within its loop, and a restart finishes the job.
        if has_finished and self._head is not None and life.lineage != self._head.end.lineage:
            reason, for_good = f"it lacks the last step of the finished job, and {idle}", False
        else:
            reason, for_good = f"it has left its training loop, and {idle}", has_finished
        return Failure(reason, code=FailureCause.EXIT_TIMEOUT, limit=limit, for_good=for_good)

    def stall(self, number: Replica) -> str:
        """Return a stall that is worth a line after the last ``look``, or ""."""
        return "" if self[number].life.is_debugged else self._deadlines.stall(number, self.script.is_plain)

    # -- ending --------------------------------------------------------------------------------

    def end_job(self) -> None:
        self.is_ending = True

    def is_saving(self) -> bool:
        """Whether any replica takes part in a last save that does not hang."""
        return any(
            one.state is ProcessState.RUNNING and one.life.is_saving for one in self._replicas.values()
        )

    def debugger_quit(self, number: Replica) -> None:
        """Record that the user has ended the replica from a debugger, and so wants the job to end."""
        self._quit = number

    def may_export(self, number: Replica) -> bool:
        """Whether the replica's other ranks run on when one has left for good. After a failed last save its
        leader does so, and what they export is the only copy of their shards."""
        replica = self[number]
        return replica.registered and (replica.life.has_left_loop or self._is_finished) and not self.is_ending

    def succeeded(self, lost_host: bool) -> Failure | None:
        """Return why a life whose ranks have all exited with 0 has not trained to the end, if it has not.
        A script that saves at SIGTERM may exit so."""
        if not (lost_host and self.script.is_plain) or self.is_ending:
            return None
        return Failure("it has left a host that got SIGTERM", Ended.LEFT, lost_host=True)

    def failed(self, number: Replica, end: Failure, now: float) -> Verdict:
        """Record that the present life has failed, and decide whether the replica is restarted. The launcher
        ends what is left of it, and then calls ``gone``."""
        replica, script = self[number], self.script
        if end.blocked is not None:
            self.stalls.started(number)  # its wait was no stall, which would make the retry free and slow
        replica.move(ProcessState.ENDING)
        replica.has_failed = True
        self._deadlines.ended(number)
        if self._first_failure_s is None:
            self._first_failure_s = now
        if script.is_plain:
            end = end.of_plain_script()
        replica.life.end = end
        cause = replica.life.cause = self._cause(number, end)
        self.stalls.ended(number)
        stuck = self._count_failure(number, end, cause, now)
        cannot_start = self._count_start(replica, end, cause, now)
        if self._only_restarts_count:
            stuck = cannot_start = ""
        unsafe = script.failed(end, cause, was_long=replica.age_s(now) > min(HANG_S, self._limits.hang_s))
        final = unsafe or self._count_restart(replica, end, cause) or stuck
        # A whole life may do better than a shrunk one that could not join.
        is_for_good = end.for_good and (replica.registered or not replica.missing)
        if end.how is Ended.HUNG and self._is_superfluous(number):
            verdict = Verdict(end.reason, ProcessState.DONE)
        elif final or is_for_good or replica.retired:
            verdict = Verdict(final or cannot_start or end.reason, ProcessState.AWAY)
        elif not cannot_start:
            verdict = Verdict(end.reason, ProcessState.RESTING)
        elif self._starts_elsewhere(replica, end, now):
            verdict = Verdict(end.reason, ProcessState.RESTING, end.node if end.gpu_error else "")
            if verdict.bad_node:
                replica.policy.immediate = 0
        else:
            verdict = Verdict(cannot_start, ProcessState.AWAY)
        is_overdue = end.how is Ended.HUNG or end.limit is not None
        may_save = script.is_plain and not (is_overdue or script.count.starts_over)
        replica.verdict = verdict._replace(grace_s=self._limits.notice_s if may_save else 0.0)
        return replica.verdict

    def _cause(self, number: Replica, end: Failure) -> Cause:
        replica = self[number]
        if self.is_ending:
            return Cause.JOB_ENDS
        if end.how is Ended.PHASE_OVER or (replica.growing and end.how is Ended.LEFT):
            return Cause.PLANNED
        if replica.life.announced is not None:
            return replica.life.announced
        if end.lost_host:
            return Cause.PREEMPTED
        if end.terminated or end.replaces_gpu:
            return Cause.EXTERNAL
        if self.stalls.is_early(number):
            return Cause.STALLED
        asks_again = end.how is Ended.LEFT and end.record is None
        if not replica.registered and (replica.missing or asks_again):
            return Cause.UNREADY
        return Cause.FAILURE

    # Each of these three counts an end against one limit, and returns why that is reached, or "".

    def _count_restart(self, replica: ReplicaStatus, end: Failure, cause: Cause) -> str:
        most = self._limits.max_restarts
        if most is None or cause in (Cause.JOB_ENDS, Cause.PLANNED, Cause.STALLED):
            return ""
        if not self.script.is_plain and (cause is Cause.PREEMPTED or end.terminated):
            return ""
        replica.restarts += 1
        return f"out of retries after --max-restarts {most}: {end.reason}" if replica.restarts > most else ""

    def _count_failure(self, number: Replica, end: Failure, cause: Cause, now: float) -> str:
        life = self[number].life
        member = MemberId(number, life.incarnation)
        self.progress.ended(member, end.record)
        # These may end every start, as earlyoom's SIGTERM does, and the job must not wait for ever.
        may_last = end.how is Ended.UNSTARTED or (cause is Cause.EXTERNAL and end.terminated)
        never_ran = not (life.incarnation or self[number].policy.proved or self.is_ending)
        if cause not in (Cause.FAILURE, Cause.STALLED) and not (may_last and never_ran):
            return ""
        if self.script.count.step:
            why = self.progress.failed_alone(end.reason, now)
        else:
            among = sum(other.lacks_hosts_since is None for other in self._replicas.values())
            is_free = cause is Cause.STALLED
            why = self.progress.failed(member, end.reason, end.record, now, among, is_free, end.for_good)
        life.failure = self.progress.open[-1]
        return why

    def _count_start(self, replica: ReplicaStatus, end: Failure, cause: Cause, now: float) -> str:
        short = replica.age_s(now) < QUICK_S
        if replica.registered and not short:
            replica.policy.proved = True
        if cause in (Cause.JOB_ENDS, Cause.PREEMPTED):
            return ""
        if end.how is Ended.PHASE_OVER:  # or the delay would double with each short phase
            replica.policy.reset_backoff()
        at_once = _failed_at_once(end.how, replica.registered, short)
        if replica.missing and end.how not in (Ended.HUNG, Ended.UNSTARTED):
            self._count_shrunk_life(replica, not end.lost_gpu and (at_once or not replica.registered))
            at_once &= replica.registered
        return replica.policy.failed(end.reason, at_once)

    def _starts_elsewhere(self, replica: ReplicaStatus, end: Failure, now: float) -> bool:
        """Whether another replica shows that the script can start, or may be about to. One that has failed
        about as often and as soon does not count, so a broken script ends after its ``tries``."""
        if end.gpu_error and not end.node:  # no other GPU can take its place
            return False
        others = [one for one in self._replicas.values() if one is not replica and one.state not in FINAL]
        if any(other.policy.proved for other in others):
            return True
        if replica.registered and not end.gpu_error:  # none has got further
            return False
        few = max(0, self.tries - 2) if end.node else self.tries - 2  # one try must leave room for a spare
        return any(
            other.registered
            or other.policy.immediate <= few
            or other.age_s(now) > replica.age_s(now) + QUICK_S
            for other in others
            if other.state is ProcessState.RUNNING
        )

    def gone(self, number: Replica) -> Verdict:
        """Record that all processes of replica ``number`` have ended, and return the restart decision."""
        replica = self[number]
        if (end := replica.life.end) is not None:
            is_of_script = (
                end.how is Ended.ERROR and not end.gpu_error and replica.life.cause is Cause.FAILURE
            )
            self.due_work.ended(replica.life.due, end.reason if is_of_script else "")
        replica.move(replica.verdict.state)
        self._one_is_done |= replica.state is ProcessState.DONE
        replica.growing = False
        self._deadlines.ended(number)
        return replica.verdict

    def last_tries(self) -> list[Replica]:
        """Return the replicas that rest beyond their ``tries``, if no other is left. They start at once, or
        the job would keep its hosts through a backoff of minutes, as after a ``break``."""
        left = {number: one for number, one in self._replicas.items() if one.state not in FINAL}
        is_last = all(self.may_start(number) and one.policy.is_out_of_tries for number, one in left.items())
        return list(left) if is_last else []

    def next_rest_s(self, number: Replica, now: float, warm_up_s: float = 0.0) -> float:
        """Return the seconds to wait before restarting replica ``number``, and update its backoff. The delay
        grows after short lives; ``warm_up_s`` is subtracted from the length of the last one."""
        replica = self[number]
        backoff = self._backoff
        short = replica.age_s(now) < backoff.short_s + warm_up_s or replica.policy.is_out_of_tries
        exponent = replica.policy.next_backoff_exponent(short)
        if backoff.first_is_free:
            return min(backoff.longest_s, backoff.first_s * 2.0 ** (exponent - 1)) if exponent else 0.0
        return min(backoff.longest_s, backoff.first_s * 2.0**exponent if short else backoff.rest_s)

    def cannot_go_on(self, needed: int, now: float) -> str:
        """Return why a job that needs so many replicas would wait for ever or lose them one by one, or ""."""
        left = {n: replica for n, replica in self._replicas.items() if replica.state is not ProcessState.AWAY}
        if self.is_ending:
            return ""
        if self._quit is not None:
            return f"the debugger in replica {self._quit} was quit"
        if failure := self.due_work.failure(has_ended=False):
            return failure
        fatal = self.progress.fatal if len(left) < len(self._replicas) else ""
        if self._is_finished:
            return fatal
        if done := [number for number, replica in left.items() if replica.state is ProcessState.DONE]:
            return self._quorum_has_exited(done, len(left), needed, now) or fatal
        if len(left) < needed:
            return f"min_replicas is {needed}, and {len(left)} are left"
        resting = [number for number, replica in left.items() if replica.state is ProcessState.RESTING]
        stuck = [n for n, replica in left.items() if not replica.registered and self.progress.cannot_start(n)]
        # A start that is under way may be the one that succeeds.
        if self._only_restarts_count or not set(stuck).intersection(resting):
            stuck = []
        if len(left) - len(stuck) < needed:
            last = next(number for number in stuck if number in resting)
            return f"replica {last} has long failed at every start: {self[last].verdict.reason}"
        limit_s = self._limits.first_hosts_s if self._first_failure_s is None else self._limits.hosts_s
        overdue = [number for number in resting if self._waited_s(self[number], now) > limit_s]
        if len(left) - len({*stuck, *overdue}) < needed:
            limit = f"{limit_s:g} s (FTHSDP_HANG_SECONDS, or torchrun's join_timeout)"
            return f"replica {overdue[0]} has waited for hosts for {limit}"
        return fatal

    def _quorum_has_exited(self, done: list[Replica], left: int, needed: int, now: float) -> str:
        """Return why an unfinished job waits in vain for replicas that have exited with status 0, or ""."""
        alive = [replica for replica in self._replicas.values() if replica.state in ALIVE]
        early = [number for number in done if self[number].life.may_miss_order]
        is_awaited = any(replica.is_leased and not replica.life.has_left_loop for replica in alive)
        if early and is_awaited and left - len(early) < needed:
            return f"replica {early[0]} ended before the order to go on reached it: launch the job again"
        returning = sum(
            self._waited_s(replica, now) <= self._limits.hosts_s and not self.progress.cannot_start(number)
            for number, replica in self._replicas.items()
            if replica.state is ProcessState.RESTING
        )
        # Not at once, because the others may be on their way to the same ``break``.
        if 0 < len(alive) < needed - returning and all(one.life.waiting_looks > LOOKS for one in alive):
            return (
                f"min_replicas is {needed}, and replica {done[0]} has left its loop early: "
                "use job.stop() in place of break"
            )
        return ""

    def _waited_s(self, replica: ReplicaStatus, now: float) -> float:
        since = replica.lacks_hosts_since
        return 0.0 if since is None else now - max(since, self._first_failure_s or since)

    def closed(self) -> None:
        """Set all replicas with processes to AWAY (no restart), because the launcher kills them and exits."""
        for replica in self._replicas.values():
            if replica.state in ALIVE:
                replica.move(ProcessState.AWAY)

    # -- hosts ---------------------------------------------------------------------------------

    def grace_s(
        self, number: Replica, silent: Collection[Replica], is_heard: bool, timeouts: Timeouts
    ) -> float:
        """Return how long a silent host of the replica is awaited although a spare could replace it. The
        replicas ``silent`` have such hosts, and ``is_heard`` says that another host of this one reports."""
        is_whole_job = len(self._replicas) == 1 and self[number].registered and self.progress.highest > 0
        if not (is_whole_job or self.holds_only_copy(number, silent)):
            return 0.0
        if is_heard and timeouts.rollback_grace == Timeouts().rollback_grace:
            return min(LOST_HOST_S, timeouts.round + timeouts.seal)
        return timeouts.rollback_grace

    def holds_only_copy(self, number: Replica, silent: Collection[Replica] = ()) -> bool:
        """Whether committed steps would be lost with the present life, because no checkpoint has them and no
        other replica is known to. Those that are ``silent`` may be dead."""
        head = self._head
        if head is None or not head.end.step or head.stored(head.end.lineage) or not self[number].registered:
            return False
        holders = {*head.end.contributors, *head.plan.contributors}
        return not any(
            other != number and replica.is_leased and MemberId(other, replica.life.incarnation) in holders
            for other, replica in self._replicas.items()
            if other not in silent
        )

    def may_blame(self, number: Replica) -> bool:
        """Whether hosts may be blamed for the replica's last end. When a job ends, a scheduler kills healthy
        ranks. A preempted host is spared by ``HostBlame``, which knows which one it is."""
        is_intended = self[number].life.cause is Cause.JOB_ENDS or self._quit == number
        return not is_intended and not self.script.count.starts_over

    def blamed(self, number: Replica, nodes: Iterable[str]) -> list[Blame]:
        """Record that ``nodes`` are blamed for the replica's last end. Return what may be withdrawn."""
        replica = self[number]
        failure = replica.life.failure
        is_own = replica.verdict.state is ProcessState.RESTING and replica.policy.is_out_of_tries
        new = [] if failure is None else [Blame(failure, node, is_own) for node in nodes]
        self.blames += new
        return new

    def acquit(self, passed: Step | None = None, nodes: Collection[str] = ()) -> list[Blame]:
        """Return the blames to withdraw: most replicas share their failure, or the job has ``passed`` its
        step on ``nodes`` that include the blamed one."""
        innocent = [
            blame
            for blame in self.blames
            if (blame.failure.is_common and not blame.is_own)
            or (blame.failure.step == passed and blame.node in nodes)
        ]
        self.blames = [b for b in self.blames if b not in innocent and b.failure in self.progress.open]
        return innocent

    # -- operators -----------------------------------------------------------------------------

    def retire(self, number: Replica) -> None:
        """Stop restarting replica ``number`` until ``revive`` is called. Its current processes keep
        running."""
        replica = self[number]
        replica.retired = True
        if replica.state is ProcessState.RESTING:
            replica.move(ProcessState.AWAY)
        elif replica.state is ProcessState.ENDING:
            replica.verdict = replica.verdict._replace(state=ProcessState.AWAY)

    def revive(self, number: Replica) -> bool:
        """Allow restarts of an abandoned or retired replica again. Return whether it was stopped (AWAY) and
        now waits to start (RESTING)."""
        replica = self[number]
        replica.retired = False
        if replica.state is not ProcessState.AWAY:
            return False
        replica.policy.immediate = 0
        self.progress.forget(number)
        replica.lacks_hosts_since = None
        replica.move(ProcessState.RESTING)
        return True

    # -- shrinking and growing -----------------------------------------------------------------

    def shrink_refusal(self, number: Replica) -> str:
        """Return why the replica must restart with all ranks even if GPUs are lost, or "" if it need not."""
        failed = self[number].shrunk_failures >= SHRUNK_TRIES
        return f"{SHRUNK_TRIES} shrunk lives in a row have failed" if failed else ""

    def _count_shrunk_life(self, replica: ReplicaStatus, by_error: bool) -> None:
        """Count the shrunk lives in a row that ended ``by_error``. Any other end resets the count.

        An error is not counted while all full-size replicas are still starting. Until one of them has joined,
        shrunk replicas read the layout of an earlier launch, whose settings may differ.
        """
        whole = [r for r in self._replicas.values() if r.state is ProcessState.RUNNING and not r.missing]
        if not by_error:
            replica.shrunk_failures = 0
        elif not whole or any(other.registered for other in whole):
            replica.shrunk_failures += 1

    def may_grow(self, number: Replica) -> bool:
        """Whether the replica may be told to restart with more ranks now.

        Replicas grow one at a time, and only after restarting replicas have chosen their hosts. So two
        replicas never count on the same spare.
        """
        replica = self[number]
        if replica.state is not ProcessState.RUNNING or not replica.missing:
            return False
        unsettled = (r for r in self._replicas.values() if r.state not in FINAL and not r.placed)
        return not any(r.growing or r.state is not ProcessState.RUNNING for r in unsettled)

    def set_growing(self, number: Replica, growing: bool) -> None:
        """Set whether the replica was told to restart with more ranks; False if the request did not
        arrive."""
        self[number].growing = growing


def _failed_at_once(how: Ended, registered: bool, short: bool) -> bool:
    """Return whether a life failed immediately: before it joined the job, or with an error after only a
    ``short`` time. A hang or a deliberate exit does not count.
    """
    if how in (Ended.LEFT, Ended.PHASE_OVER, Ended.HUNG):
        return False
    return not registered or (how is Ended.ERROR and short)

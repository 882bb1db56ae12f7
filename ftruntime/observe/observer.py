"""Derives monitoring data from one rank's events and effects, without affecting the protocol.

The driver passes every event and effect to the observer, if there is one. Results go to the sinks (log,
metrics, spans) and, at a leader, into the report that the store keeps for ``fthsdp status``. A leader follows
the rounds in the store's head, any other rank in the plans and outcomes that it receives from its leader.
"""

import time
from collections import deque
from collections.abc import Callable, Iterable
from statistics import median
from typing import Any, Final

from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol import store as s
from ftruntime.protocol.head import Fate, Head
from ftruntime.protocol.ids import Lineage, MemberId, Position, Replica, Round
from ftruntime.protocol.plan import Kind, Plan
from ftruntime.protocol.record import Record, Stance

from .absences import Absences
from .messages import inform, say
from .observed_event import ObservedEvent, Sink
from .report import FAILURES, HUNG, LEFT, Report, ReportedFailure, host_name, restart_text, short
from .stalls import REMEMBERED, StallClock
from .start_phases import StartPhases, describe_return

# Effects that imply a phase. The other phases arrive as Notes.
PHASES: Final[dict[type[f.Effect], str]] = {
    f.Launch: "compute",
    f.Measure: "vote",
    f.Apply: "apply",
    f.InstallStaged: "install",
    f.WarmUp: "warm-up",
    f.Restore: "restore",
    f.SaveShard: "checkpoint",
}

# Notes about problems that fail no round -> whether this replica is the culprit.
NOTICES: Final = {
    "unsaved": True,
    "slow-save": False,
    "unreadable": True,
    "rollback": False,
    "until": False,
    "outrun": True,
    "lagging": True,
    "slowed": False,
    "not-finite": True,
    "skipped": False,
    "corrupt": False,
    "slow": True,
}


class Observer:
    """Turns the protocol events of the rank at ``replica``/``position`` into logs, metrics and reports.

    me:         returns its current member id
    ranges:     the number of pieces in which a catcher fetches the state
    now, wall:  the loop's clock and Unix time, in seconds
    failed_at:  the Unix time at which the replica's previous life failed, or 0
    update:     returns the script's latest ``Update``, if there is one
    """

    def __init__(
        self,
        replica: Replica,
        position: Position,
        me: Callable[[], MemberId],
        ranges: int,
        sinks: Iterable[Sink],
        now: Callable[[], float],
        wall: Callable[[], float] = time.time,
        failed_at: float = 0.0,
        update: Callable[[], Any] = lambda: None,
    ) -> None:
        self._replica, self._position, self._me, self._ranges = replica, position, me, ranges
        self._sinks, self._now, self._wall = tuple(sinks), now, wall
        self.stalls = StallClock()
        self.all_reduce_waits_s: deque[float] = deque(maxlen=REMEMBERED)  # of the latest steps
        self._absences = Absences(now())
        self._start = StartPhases(failed_at, wall)
        self.phase = "starting"
        self._update = update
        self._recorded_at: tuple[str, float] | None = None  # the newest checkpoint, and when it was listed
        self.changed = False  # since the last report
        self._head: Head | None = None  # only at a leader
        self._open: Plan | None = None  # at other ranks: the last plan, until its outcome is known
        self._round = self._step = self._closes = 0
        self._logged_plan: tuple[list[str], list[str]] = ([], [])
        self._given_up = ""  # why the last round was given up
        self._slow = ""  # what makes this replica a straggler
        self._waiting = ""
        self._is_hung = False
        self._leaving: dict[Replica, MemberId] = {}  # the last one of each replica that said it would leave
        self._follows = False  # another rank of this replica has ended, and it is not known here why
        self._fetch: Lineage = ""
        self._staged: set[int] = set()
        self._failures: deque[ReportedFailure] = deque(maxlen=FAILURES)

    # -- called by the driver ------------------------------------------------------------------

    def event(self, event: e.Event) -> None:
        act = EVENTS.get(type(event))
        if act is not None:
            act(self, event)

    def effects(self, effects: Iterable[f.Effect]) -> None:
        for effect in effects:
            kind = type(effect)
            if kind in PHASES:
                self._enter(PHASES[kind])
            act = EFFECTS.get(kind)
            if act is not None:
                act(self, effect)

    def absent(self, cause: str) -> None:
        """Record a failure: this replica cannot join the job, because some of its ranks are missing."""
        self._failed("absent", self._replica, cause)

    def waiting(self, cause: str) -> None:
        """Record why this rank makes no progress; "" when it resumes."""
        if cause or self._waiting:
            self._waiting = short(cause)
            self._emit("waiting" if cause else "resumed", cause=self._waiting)

    def hung(self, is_hung: bool) -> None:
        """Record whether one of the replica's own ranks has held it up for long."""
        self.changed |= is_hung != self._is_hung
        self._is_hung = is_hung

    def report(self) -> Report:
        """Return this leader's current status report, and reset ``changed``."""
        self.changed = False
        head = self._head
        end = None if head is None else head.end
        update = self._update()
        return Report(
            "leader",
            self._replica,
            self._me().incarnation,
            self._wall(),
            HUNG if self._is_hung else self.phase,
            0 if end is None else end.step,
            "" if end is None else end.lineage,
            0 if head is None else head.round,
            len(self._staged),
            self._ranges if self._fetch else 0,
            self.stalls.expected,
            dict(self.stalls.lost),
            tuple(self._failures),
            slow=self._slow,
            waiting=self._waiting,
            hosts=(host_name(),),
            host_count=1,
            all_reduce_s=median(self.all_reduce_waits_s) if self.all_reduce_waits_s else None,
            saved=self._recorded_at,
            start=dict(self._start.seconds),
            update=None if update is None else (update.step, float(update.loss), float(update.grad_norm)),
        )

    # -- output --------------------------------------------------------------------------------

    def _emit(self, event: str, **more: Any) -> None:
        self.changed = True
        if self._sinks:
            me, round, step = self._me(), self._round, self._step
            happening = ObservedEvent(
                self._wall(), event, self._replica, me.incarnation, self._position, round, step, more
            )
            for sink in self._sinks:
                sink(happening)

    def _enter(self, phase: str) -> None:
        if phase != self.phase:
            self.phase = phase
            self._emit("phase", phase=phase)

    def _failed(self, event: str, culprit: Replica, cause: str, round: Round = -1) -> None:
        """Emit and record a failure, unless it repeats the last, as when two links to a peer break."""
        self.stalls.fault(self._now())
        self._absences.causes[culprit] = cause
        self._remember(event, culprit, short(cause), round)

    def _gone(self, event: str, member: MemberId, cause: str) -> None:
        """Record the end of ``member``. That is a failure, unless the member announced that it would leave or
        the job is over and ``event`` is not "exit". Only a leader sees such announcements; other ranks check
        whether their plan omits the member.
        """
        training, catching_up = self._logged_plan
        is_spared = self._position > 0 and training and str(member) not in (*training, *catching_up)
        is_over = self._head is not None and self._head.finished and event != "exit"
        if self._leaving.get(member.replica) == member or is_spared or is_over:
            self._emit(LEFT, member=str(member), cause=short(cause))
        else:
            self._failed(event, member.replica, cause)

    def _remember(self, event: str, culprit: Replica, cause: str, round: Round) -> None:
        if round < 0:
            round = self._round
        last = self._failures[-1] if self._failures else None
        if last is None or (last.culprit, last.cause, last.round) != (culprit, cause, round):
            self._failures.append(ReportedFailure(self._wall(), round, culprit, cause, event))
            self._emit(event, culprit=culprit, cause=cause)

    # -- events --------------------------------------------------------------------------------

    def _peer_lost(self, event: e.PeerLost) -> None:
        cause = f"replica {event.peer}, {restart_text(event.incarnation)}: {event.reason}"
        if self._position > 0 and event.peer == self._replica:
            self._follows = True
            self._emit("replica-ends", cause=short(cause))
        else:
            self._gone("peer-lost", MemberId(event.peer, event.incarnation), cause)

    def _local_error(self, event: e.LocalError) -> None:
        self._failed("own-fault", self._replica, event.report.reason)

    def _transient(self, event: e.Transient) -> None:
        self._emit("transient", culprit=event.peer, cause=short(event.reason))

    def _bucket_ready(self, event: e.BucketReady) -> None:
        self.stalls.work(self._now(), event.round)
        if self._start.ended("gradient"):
            self._emit("first-gradient", phases=dict(self._start.seconds))
            if "restart" in self._start.seconds and self._position == 0:
                inform(describe_return(self._replica, self._start.seconds))

    def _computed(self, event: e.Computed) -> None:
        self._emit("computed", samples=event.samples, seconds=round(event.seconds, 6))

    def _saved(self, event: e.Saved) -> None:
        self._emit("saved", name=event.name, ok=event.ok, cause=short(event.reason))

    def _restored(self, event: e.Restored) -> None:
        self._emit("restored", ok=event.ok, cause=short(event.reason))

    def _answered(self, event: e.StoreAnswer) -> None:
        answer = event.answer
        if isinstance(answer, s.CasDone | s.View) and answer.head is not None:
            self._seen(answer.head)

    def _watched(self, event: e.Watched) -> None:
        change = event.change
        if isinstance(change, s.HeadChanged):
            self._seen(change.head)
        elif isinstance(change, s.LeaseChanged):
            self._lease(change.member, change.live)
        elif isinstance(change, s.RecordChanged):
            self._recorded(change.record)

    def _recorded(self, record: Record) -> None:
        """Handle a member's new ``record`` in the store: note if it is leaving, or blames others for a failed
        round. If this replica is the accuser, record a failure with its reason for giving up."""
        if (record.leaving or record.growing) and record.stance is not Stance.GONE:
            self._leaving[record.member.replica] = record.member
            self._absences.causes[record.member.replica] = "it has left the job"
        if record.stance is not Stance.NO or not record.accuses:
            return
        if record.member.replica == self._replica:
            self._failed("round-failed", record.accuses[0], self._given_up, record.round)
        else:
            for accused in record.accuses:
                self._absences.causes.setdefault(
                    accused, f"its all-reduce with replica {record.member.replica} has failed"
                )
            self._emit("accused", by=record.member.replica, accused=list(record.accuses))

    def _lease(self, member: MemberId, live: bool) -> None:
        if live or self._head is None or not self._head.current(member):
            self._emit("lease", member=str(member), live=live)
            return
        self._gone("lease-ended", member, f"replica {member.replica} has died or is cut off")

    def _seen(self, head: Head) -> None:
        """Emit the outcome of the previous round, if ``head`` is newer than the last one seen."""
        before = self._head
        if before is not None and head.order <= before.order:
            return
        self._head, self._round, self._step = head, head.round, head.end.step
        if before is not None and head.checkpoints and head.checkpoints[-1] not in before.checkpoints:
            self._recorded_at = (head.checkpoints[-1].name, self._wall())
            self._emit("recorded", name=head.checkpoints[-1].name)
        if before is None or head.round == before.round:
            return
        if head.fate_of(before.plan) is Fate.COMMITTED:
            self._committed(before.plan)
            if self._absences.committed(before.plan, self._now()) or head.finished:
                self._warn_of_absences()
        elif before.plan.kind is Kind.TRAIN:
            self._closed(before.plan, head.closes)
        self._planned(head.plan)

    def _warn_of_absences(self) -> None:
        """Say which replicas have missed most steps, if this one is the first that trained the last step."""
        head = self._head
        if head is not None and min(head.end.contributors, default=None) == self._me():
            if warning := self._absences.warning(len(head.incarnations)):
                say(warning)

    def _received(self, event: e.Received) -> None:
        """Track the start and commit of rounds from the leader's messages. A message to discard a round is
        ignored, because the other replicas may still commit that round, which the next plan shows."""
        message, plan = event.message, self._open
        if isinstance(message, m.Begin):
            self._begun(message.plan)
        elif isinstance(message, m.Outcome) and message.verdict is m.Verdict.APPLY:
            if plan is not None and plan.round == message.round:
                self._open, self._round, self._step = None, plan.round + 1, plan.base.step + 1
                self._committed(plan)

    def _begun(self, plan: Plan) -> None:
        """Start tracking the round of ``plan``, and emit whether the previous round was committed or closed.
        That outcome is left out if this rank has missed too many rounds to tell."""
        before, self._open = self._open, plan
        self._round, self._step = plan.round, plan.base.step
        if before is not None and before.kind is Kind.TRAIN:
            if plan.base.lineage == before.lineage_after:
                self._committed(before)
            elif plan.base.step <= before.base.step + 1:
                self._closed(before, self._closes + 1)
        self._planned(plan)

    def _committed(self, plan: Plan) -> None:
        self._closes = 0
        seconds = self.stalls.commit(self._now(), plan.contributors, plan.round)
        self._emit(
            "commit", committed=plan.round, contributors=len(plan.contributors),
            seconds=None if seconds is None else round(seconds, 6), lost=dict(self.stalls.lost),
        )  # fmt: skip

    def _closed(self, plan: Plan, closes: int) -> None:
        self._closes = closes
        self.stalls.close(self._now(), plan.round)
        self._emit("closed", closed=plan.round, closes=closes)

    def _planned(self, plan: Plan) -> None:
        """Emit the plan whenever its contributors or catchers change."""
        who = [str(member) for member in plan.contributors]
        catching = [str(catcher.member) for catcher in plan.catchers]
        if who != self._logged_plan[0] or catching != self._logged_plan[1]:
            self._logged_plan = (who, catching)
            self._emit("plan", contributors=who, catching_up=catching, reason=plan.reason)

    # -- effects -------------------------------------------------------------------------------

    def _note(self, effect: f.Note) -> None:
        if effect.what == "keeps-pace":
            self._slow = ""
        if effect.what in ("keeps-pace", "shrunk", "growing"):
            self._emit(effect.what, detail=effect.detail)
            return
        if effect.what == "slow":
            self._slow = short(effect.detail)
        if effect.what in NOTICES:  # not counted as a stall
            culprit = self._replica if NOTICES[effect.what] else -1
            self._remember(effect.what, culprit, short(effect.detail), effect.round)
            return
        self.phase = effect.what
        if effect.what == "sealing":
            self.stalls.close(self._now(), effect.round)
            self._given_up = short(effect.detail)
            self._emit("sealing", cause=self._given_up)  # the accused follow in the record
            return
        self._emit("phase", phase=effect.what, detail=effect.detail)

    def _exit(self, effect: f.Exit) -> None:
        self._warn_of_absences()
        if self._position == 0 and effect.restart and not effect.overdue:
            self._gone("exit", self._me(), effect.reason)
        elif not self._follows:
            self._failed("exit", self._replica, effect.reason)

    def _stage(self, effect: f.Stage) -> None:
        if effect.lineage != self._fetch:
            self._fetch, self._staged = effect.lineage, set()
        self._staged.add(effect.index)
        self._emit("staged", staged=len(self._staged), ranges=self._ranges)

    def _unstage(self, effect: f.Unstage | f.InstallStaged) -> None:
        self._fetch, self._staged = "", set()
        if isinstance(effect, f.InstallStaged):
            self._emit("installing", to_step=effect.step)


EVENTS: Final[dict[type[e.Event], Callable[[Observer, Any], object]]] = {
    e.Started: lambda observer, event: observer._start.ended("warm-up"),
    e.PeerLost: Observer._peer_lost,
    e.LocalError: Observer._local_error,
    e.Transient: Observer._transient,
    e.BucketReady: Observer._bucket_ready,
    e.Computed: Observer._computed,
    e.Saved: Observer._saved,
    e.Restored: Observer._restored,
    e.Received: Observer._received,
    e.StoreAnswer: Observer._answered,
    e.Watched: Observer._watched,
}
EFFECTS: Final[dict[type[f.Effect], Callable[[Observer, Any], object]]] = {
    f.WarmUp: lambda observer, effect: observer._start.ended("join"),
    f.Launch: lambda observer, effect: observer._start.ended("catch-up"),
    f.Note: Observer._note,
    f.Exit: Observer._exit,
    f.Stage: Observer._stage,
    f.Unstage: Observer._unstage,
    f.InstallStaged: Observer._unstage,
}

"""The hub: the parts of a job that exist once, however many workers run its ranks.

It has the consensus store, the launchers and the faults that are scheduled for a phase of a step. It logs
job-wide events and decides when the run is over. Leaders report their phase to it, and it sends commands to
the hosts (``commands.py``).
"""

from collections.abc import Callable
from typing import Any, Protocol

from faultinject import Agenda, Phase, Schedule
from ftruntime.log.layoutlog import shrunk_fields
from ftruntime.protocol import effects as f
from ftruntime.protocol import store as s
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import Address, Incarnation, Replica, Step

from ..cluster.consensus_store import EmulatedStore, Reply
from .commands import COMMAND_S, Forget, HubMessage, Inject, Life
from .interface import EmulatedJob
from .process_state import ProcessState
from .shrinking_launcher import ShrinkingLauncher
from .spans import OnSpan, Spans

APPLY_S = 0.2
FIRST_WARM_UP_S = 1.0  # a run begins with processes that are warm
PHASES = {"begin": Phase.PLAN, "voted": Phase.COMMIT, "fetching": Phase.FETCH, "prepared": Phase.JOIN}


class AnyLeader(Protocol):
    """The interface through which the job's coordinator reads a leader's status, in any worker process."""

    @property
    def address(self) -> Address: ...
    @property
    def life(self) -> Life: ...
    @property
    def incarnation(self) -> Incarnation: ...
    @property
    def at_step(self) -> Step: ...
    @property
    def trains(self) -> bool: ...
    @property
    def alive(self) -> bool: ...
    @property
    def leads(self) -> bool: ...


class Hub:
    """Holds the parts of ``job`` that exist only once, such as the consensus store and the launchers.

    over:    the virtual time at which the run ends, in seconds; infinity until that is known
    rounds:  the number of the last round that was opened
    """

    def __init__(self, job: EmulatedJob, schedule: Schedule, on_span: OnSpan | None) -> None:
        self._job = job
        self.config, self.settings, self.kernel, self.log = job.config, job.settings, job.kernel, job.log
        self.command, self.reached = job.command, job.reached
        self.store = EmulatedStore(self.kernel, self._store_log, self.config.on_unreadable == "wait")
        self.launcher = ShrinkingLauncher(self, FIRST_WARM_UP_S)
        self.agenda = Agenda(schedule)
        self.over = float("inf")
        self.rounds = self.steps_committed = self.step_reached = 0
        self.productive = 0.0
        self._samples = 0  # of the open round
        self._spans = Spans(on_span)
        self._recorded: frozenset[str] = frozenset()
        self._newest = (0, 0)  # (epoch, version) of the newest head that was seen

    def hear(self, report: HubMessage, now: float) -> None:
        """Pass a host's report to the launchers."""
        self.launcher.hear(report, now)

    # -- the store -------------------------------------------------------------------------------------

    def watch(self, leader: ProcessState) -> None:
        """Subscribe ``leader`` to the store's changes."""
        self.store.watch(leader.address[0], leader.watched)

    def submit(self, replica: Replica, request: s.Request, reply: Reply) -> None:
        self.store.submit(replica, request, reply)

    def _store_log(self, entry: list[Any]) -> None:
        self.log(entry)
        if entry[0] != "head":
            return
        closed, head = entry[7], self.store.head
        self.rounds = entry[4]
        if head is not None:
            self.step_reached = head.end.step
            self.launcher.see(head, entry[1])
        self._look_at_checkpoints(entry[1])
        if closed is not None and closed["outcome"] == "committed" and head is not None:
            self.steps_committed += 1
            share = self._samples / (self.config.replicas * self.config.samples_per_step)
            self.productive += share * (self.settings.step_seconds + APPLY_S)
            if self._job.folds is not None:
                self._job.folds.committed(closed["round"])
        if entry[8] is not None:
            self._samples = sum(count for owned in entry[8]["ranges"] for _, _, count in owned)
        if head is not None and head.end.step >= self.settings.steps and not self.settings.agreed_end:
            self.over = min(self.over, entry[1] + COMMAND_S)  # time for all workers to learn of it
            self.kernel.end_by(self.over)

    # -- reports from leaders -----------------------------------------------------------------------------

    def noted(self, leader: AnyLeader, note: f.Note, now: float) -> None:
        """Handle a leader's progress report: update the trace and replica state, and inject due faults."""
        if note.what == "registered":
            self._log_start(leader, now)
        elif note.what == "growing":
            self.log(["grows", now, leader.address[0], leader.incarnation])
        if not leader.leads:
            return  # a zombie
        NOTED.get(note.what, Hub._nothing)(self, leader, note, now)
        if note.what in PHASES:
            self._phase(leader, PHASES[note.what], now)

    def _nothing(self, leader: AnyLeader, note: f.Note, now: float) -> None:
        """Ignore a leader's progress report that needs no action."""

    def _log_start(self, leader: AnyLeader, now: float) -> None:
        replica, incarnation = leader.address[0], leader.incarnation
        self.launcher.registered(leader.life, incarnation)
        self.log(["start", now, replica, incarnation, "first" if incarnation == 1 else "restarted"])
        if (layout := self.launcher.layouts.get(leader.life)) is not None:
            self.log(["shrunk", now, replica, incarnation, *shrunk_fields(self.config, layout)])
        # Logged now that it has an incarnation.
        if leader.life in self.launcher.other_programs:
            self.log(
                ["fault", now, {"kind": "other_program", "replica": replica, "incarnation": incarnation}]
            )
        for position in self.launcher.hung_from_start.get(leader.life, ()):
            self.log(["hangs", now, replica, incarnation, position])

    def _registered(self, leader: AnyLeader, note: f.Note, now: float) -> None:
        replica = leader.address[0]
        self._spans.end(replica, "restart", now)
        self._spans.begin(replica, "warm-up", now)
        self._spans.begin(replica, "catch-up", now)

    def _prepared(self, leader: AnyLeader, note: f.Note, now: float) -> None:
        self._spans.end(leader.address[0], "warm-up", now)

    def _begun(self, leader: AnyLeader, note: f.Note, now: float) -> None:
        replica = leader.address[0]
        self._spans.end(replica, "commit", now)
        if leader.trains:
            self._state(replica, "up")
            self._spans.end_all(replica, now)
            self._spans.begin(replica, "compute", now, round=note.round)
        else:
            self._state(replica, "catching up")
            self._spans.begin(replica, "catch-up", now)

    def _state(self, replica: Replica, state: str) -> None:
        """Set the state that is shown for the replica, such as "up", unless the replica is being ended."""
        if self.launcher.runs(replica):
            self.launcher.states[replica] = state

    def _voted(self, leader: AnyLeader, note: f.Note, now: float) -> None:
        self._spans.follow(leader.address[0], "vote", "quorum", now, round=note.round)

    def _applied(self, leader: AnyLeader, note: f.Note, now: float) -> None:
        self._spans.end(leader.address[0], "quorum", now)
        self._spans.end(leader.address[0], "commit", now)

    def computing(self, leader: AnyLeader, round: int, ready: float, now: float) -> None:
        """Note that a leader has launched its forward pass. Its first bucket is ready at ``ready``."""
        self._phase(leader, Phase.FORWARD, now)
        self.kernel.at((now + ready) / 2.0, self._in_backward, leader)

    def _in_backward(self, leader: AnyLeader, now: float) -> None:
        if leader.alive and leader.leads:
            self._phase(leader, Phase.BACKWARD, now)

    def reducing(self, leader: AnyLeader, round: int, now: float) -> None:
        """Record that a leader's backward pass has ended, so that only the all-reduce remains."""
        self._spans.follow(leader.address[0], "compute", "ftar", now, round=round)
        self._phase(leader, Phase.FTAR, now)

    def reduced(self, leader: AnyLeader, round: int, now: float) -> None:
        """Record that a leader's all-reduce has ended, so that the vote on committing the round begins."""
        self._spans.follow(leader.address[0], "ftar", "vote", now, round=round)
        self._phase(leader, Phase.VOTE, now)

    def applying(self, leader: AnyLeader, round: int, now: float) -> None:
        """Note that a leader knows of the commit, and begins its update."""
        self._spans.follow(leader.address[0], "quorum", "commit", now, round=round)
        self._phase(leader, Phase.APPLY, now)

    def _phase(self, leader: AnyLeader, phase: Phase, now: float) -> None:
        """Inject the faults that are scheduled for this ``phase`` of the leader's current step."""
        due = self.agenda.at_phase(leader.address[0], leader.at_step, phase)
        if due:
            self.command(Inject(due), now)

    def down(self, replica: Replica, now: float) -> None:
        """Note in the trace that the replica's processes have ended or are being ended."""
        self._spans.end_all(replica, now)
        self._spans.begin(replica, "restart", now)

    def all_down(self, now: float) -> None:
        """Record that no replica runs or will run again. This ends the run if replicas are configured to stop
        by themselves at the last step (``agreed_end``)."""
        if self.settings.agreed_end:
            self.give_up(now)

    def give_up(self, now: float) -> None:
        """End the run, whichever step it has reached."""
        self.over = min(self.over, now + 2 * COMMAND_S)
        self.kernel.end_by(self.over)

    def life_ended(self, life: Life, now: float) -> None:
        """End the faults that last only as long as the replica incarnation ``life``."""
        self._job.injector.life_ended(life, now)

    def finish(self, now: float) -> None:
        for replica in range(self.config.replicas):
            self._spans.end_all(replica, now)

    # -- checkpoints -----------------------------------------------------------------------------------------

    def _look_at_checkpoints(self, now: float) -> None:
        head: Head | None = self.store.head
        if head is None or head.known < self._newest:
            return  # a reverted head must not decide which checkpoints are kept
        self._newest = head.known
        recorded = frozenset(c.name for c in head.checkpoints)
        if recorded == self._recorded:
            return
        for checkpoint in head.checkpoints:
            if checkpoint.name not in self._recorded:
                self.log(["checkpoint", now, checkpoint.name, checkpoint.step, checkpoint.lineage])
        self._recorded = recorded
        oldest = head.checkpoints[0].step if head.checkpoints else 0
        self.command(Forget(tuple(sorted(recorded)), oldest), now)


NOTED: dict[str, Callable[[Hub, AnyLeader, f.Note, float], None]] = {
    "registered": Hub._registered,
    "prepared": Hub._prepared,
    "begin": Hub._begun,
    "voted": Hub._voted,
    "apply": Hub._applied,
}

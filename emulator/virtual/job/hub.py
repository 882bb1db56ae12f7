"""The hub: the parts of a job that exist once, however many workers run its ranks.

It has the consensus store, the launchers and the faults that are scheduled for a phase of a step. It logs
job-wide events and decides when the run is over. Leaders report their phase to it, and it sends commands to
the hosts (``commands.py``).
"""

from typing import Any

from faultinject import Agenda, Phase, Schedule
from ftruntime.log.layoutlog import shrunk_fields
from ftruntime.protocol import effects as f
from ftruntime.protocol.head import Head

from ..cluster.consensus_store import EmulatedStore
from .commands import COMMAND_S, Forget, Inject
from .interface import EmulatedJob
from .launcher import Launcher
from .process_state import ProcessState
from .spans import OnSpan, Spans

APPLY_S = 0.2
PHASES = {"begin": Phase.PLAN, "voted": Phase.COMMIT, "fetching": Phase.FETCH, "prepared": Phase.JOIN}

# The span of the trace that ends as each phase begins, and the span that follows it.
SPANS = {Phase.FTAR: ("compute", "ftar"), Phase.VOTE: ("ftar", "vote"), Phase.APPLY: ("quorum", "commit")}


class Hub:
    """Holds the parts of ``job`` that exist only once, such as the consensus store and the launchers.

    over:    the virtual time at which the run ends, in seconds; infinity until that is known
    rounds:  the number of the last round that was opened
    """

    def __init__(self, job: EmulatedJob, schedule: Schedule, on_span: OnSpan | None) -> None:
        self._job = job
        self.config, self.settings, self.kernel, self.log = job.config, job.settings, job.kernel, job.log
        self.store = EmulatedStore(self.kernel, self._store_log, self.config.on_unreadable == "wait")
        self._spans = Spans(on_span)
        self.launcher = Launcher(job, self.store, self._spans, self._end_run)
        self.agenda = Agenda(schedule)
        self.over = float("inf")
        self.rounds = self.steps_committed = self.step_reached = 0
        self.productive = 0.0
        self._samples = 0  # of the open round
        self._recorded: frozenset[str] = frozenset()
        self._newest = (0, 0)  # (epoch, version) of the newest head that was seen

    # -- the store -------------------------------------------------------------------------------------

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

    def noted(self, leader: ProcessState, note: f.Note, now: float) -> None:
        """Handle a leader's progress report: update the trace and replica state, and inject due faults."""
        replica, spans = leader.address[0], self._spans
        if note.what == "registered":
            self._log_start(leader, now)
        elif note.what == "growing":
            self.log(["grows", now, replica, leader.incarnation])
        if not leader.leads:
            return  # a zombie
        if note.what == "registered":
            spans.follow(replica, "restart", "warm-up", now)
            spans.begin(replica, "catch-up", now)
        elif note.what == "prepared":
            spans.end(replica, "warm-up", now)
        elif note.what == "begin":
            self._begun(leader, note.round, now)
        elif note.what == "voted":
            spans.follow(replica, "vote", "quorum", now, round=note.round)
        elif note.what == "apply":
            spans.end(replica, "quorum", now)
            spans.end(replica, "commit", now)
        if note.what in PHASES:
            self._phase(leader, PHASES[note.what], now)

    def _log_start(self, leader: ProcessState, now: float) -> None:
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

    def _begun(self, leader: ProcessState, round: int, now: float) -> None:
        replica = leader.address[0]
        trains = leader.rank.leader is not None and leader.rank.leader.run is not None
        if self.launcher.runs(replica):  # or it is being ended
            self.launcher.states[replica] = "up" if trains else "catching up"
        self._spans.end(replica, "commit", now)
        if trains:
            self._spans.end_all(replica, now)
            self._spans.begin(replica, "compute", now, round=round)
        else:
            self._spans.begin(replica, "catch-up", now)

    def computing(self, leader: ProcessState, ready: float, now: float) -> None:
        """Note that a leader has launched its forward pass. Its first bucket is ready at ``ready``."""
        self._phase(leader, Phase.FORWARD, now)
        self.kernel.at((now + ready) / 2.0, self._in_backward, leader)

    def _in_backward(self, leader: ProcessState, now: float) -> None:
        if leader.alive and leader.leads:
            self._phase(leader, Phase.BACKWARD, now)

    def enters(self, leader: ProcessState, phase: Phase, round: int, now: float) -> None:
        """Note that a leader has ended its backward pass or its all-reduce, or begins its update."""
        last, name = SPANS[phase]
        self._spans.follow(leader.address[0], last, name, now, round=round)
        self._phase(leader, phase, now)

    def _phase(self, leader: ProcessState, phase: Phase, now: float) -> None:
        """Inject the faults that are scheduled for this ``phase`` of the leader's current step."""
        due = self.agenda.at_phase(leader.address[0], leader.rank.member.step, phase)
        if due:
            self._job.command(Inject(due), now)

    def _end_run(self, now: float) -> None:
        """End the run, whichever step it has reached."""
        self.over = min(self.over, now + 2 * COMMAND_S)
        self.kernel.end_by(self.over)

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
        self._job.command(Forget(tuple(sorted(recorded)), oldest), now)

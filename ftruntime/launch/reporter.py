"""Tells of a launcher's job: in its lines, the journal, the history, the status and the metrics. It decides
nothing."""

import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from ftruntime.checkpoints.stalled_disk import RUN_FOLDER
from ftruntime.driver.journal import Journal
from ftruntime.driver.process import AGAIN, FOR_GOOD
from ftruntime.health.failure_causes import WHOLE_JOB, FailureCause, JobFailure, Outcome
from ftruntime.observe import Report, inform, say, say_error
from ftruntime.observe.report import HOSTS, JOB, PLAIN, STOPPED, fitted, host_name, short, spares_report
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import Step
from ftruntime.wire import Loop

from ._continuity import Continuity
from ._monitoring import Monitoring, Snapshot
from .history import Ending, HistoryKeeper
from .hosts import Hosts, LifeReport
from .lost_time import LostTime
from .rules.diagnosis import describe_exit
from .rules.failure import Cause, Ended, Failure
from .rules.job_view import JobView, ReplicaView
from .rules.outcome import EndState
from .rules.supervisor import ProcessState

ACCOUNT_S: Final = 30.0  # interval between writes of the lost time
STATE_WORDS: Final = {state: state.value for state in ProcessState} | {
    ProcessState.RESTING: "in backoff",
    ProcessState.AWAY: "not restarted",
}


class Reporter:
    """Keeps the ``history`` and the ``lost_time`` in ``folder``. ``publish`` puts a report into the store,
    where ``fthsdp status`` reads it."""

    def __init__(
        self,
        loop: Loop,
        view: JobView,
        hosts: Hosts,
        folder: Path,
        journal: Journal | None,
        publish: Callable[[Report], object],
    ) -> None:
        self._loop = loop
        self._view = view
        self._supervisor = view.supervisor
        self._hosts = hosts
        self._journal = journal
        self._publish = publish
        self.lost_time = LostTime(folder, loop.now())
        self._monitoring = Monitoring()
        self.history = HistoryKeeper(folder, self._monitoring.log)
        self.history.begin_launch(self.lost_time.earlier.until, self.lost_time.earlier.step)
        self._had_store = False
        self._spares: tuple[list[str], dict[str, str]] | None = None
        loop.soon(self._show_metrics)
        loop.after(ACCOUNT_S, self._store_lost_time)

    @property
    def step(self) -> Step:
        """The job's step. While no start has shown one, it is the last that is known."""
        if self._view.head is not None:
            return self._view.head.end.step
        supervisor = self._supervisor
        return supervisor.script.count.step or supervisor.progress.highest or self.lost_time.earlier.step

    # -- the launch ----------------------------------------------------------------------------

    def hand_over(self, continuity: Continuity, is_last: bool = False) -> None:
        """Give ``continuity`` what a launcher without this folder would need."""
        if is_last:
            self.history.end_launch()
        continuity.update(self._view.head, self.history, self.lost_time.totals(self._loop.now()), is_last)

    def stopping(self, reason: str, is_preempted: bool) -> None:
        """Store at once why the launch ends, because a scheduler may kill it before the ranks have saved."""
        self.history.note_ending(Ending("stopping", reason, self.step))
        if is_preempted:
            what = time.time(), WHOLE_JOB, FailureCause.PREEMPTED, reason
            self.history.add(JobFailure(*what, "job_ended", 0, self.step, (), (host_name(),)))
            self.history.end_launch()
        self.history.store()

    def launch_ended(self, state: EndState, reason: str, head: Head | None = None) -> None:
        """Note how the launch has ended, at the last ``head`` if that was read. ``store_last`` writes it."""
        self.history.note_ending(Ending(state, reason, head.end.step if head else self.step))

    def store_last(self) -> None:
        self.lost_time.store(self._loop.now())
        self.history.end_launch()

    def close(self) -> None:
        self._monitoring.close()

    # -- the end of a life, in the order of these calls ------------------------------------------

    def failed(self, replica: ReplicaView, failure: Failure) -> None:
        self.lost_time.stalls.fault(self._loop.now())
        for position, status in failure.statuses.items():
            if status not in (AGAIN, FOR_GOOD):
                self._log("crash", replica, position, describe_exit(status))
        is_unsaid = failure.blocked is not None or failure.how in (Ended.KILLED, Ended.HUNG)  # by any rank
        if is_unsaid and not self._supervisor.is_ending:
            say_error(f"replica {replica.number} failed: {failure.reason}{failure.remark}")

    def blamed(self, replica: ReplicaView, first: Failure, failure: Failure) -> None:
        """Give the journal the rank that has hung, if one has, by the ``first`` and the final diagnosis."""
        if replica.state is ProcessState.DONE:  # the others have finished the job, so no culprit was sought
            self._log("hangs", replica, min(first.culprits, default=0))
        elif failure.fault == "hang" or not (failure.statuses or self._supervisor.is_ending):
            self._log("hangs", replica, min(failure.culprits, default=0))

    def ended(self, replica: ReplicaView, failure: Failure | None, report: LifeReport) -> None:
        """Give the journal the end of a life, and record its ``failure`` unless that was intended."""
        if failure is not None:
            life, may_still_run = replica.status.life, any(one.is_given_up for one in report.ranks.values())
            self._log("cause", replica, failure.code.value, may_still_run)
            # A script without a Trainer may answer the launcher's signal with any status.
            is_answer = life.cause is Cause.JOB_ENDS and not life.incarnation
            # One record of the whole job stands for the replicas that leave with it.
            has_obeyed = failure.code in (FailureCause.LEFT, FailureCause.PREEMPTED)
            is_intended = has_obeyed and life.cause in (Cause.JOB_ENDS, Cause.PLANNED)
            if not (is_answer or is_intended or failure.how is Ended.PHASE_OVER):
                self.record(replica, failure, report)
        reason = (failure or replica.status.verdict).reason
        self._log("exit", replica, reason, replica.state is ProcessState.RESTING)

    def record(self, replica: ReplicaView, failure: Failure, report: LifeReport) -> None:
        outcome: Outcome = "restarted" if self._supervisor.may_start(replica.number) else "job_ended"
        reason = failure.summary or failure.reason
        if replica.state is ProcessState.AWAY:
            outcome, reason = "given_up", failure.reason  # why it is given up says more
        named = [report.ranks[position] for position in failure.named]
        ranks, hosts = tuple(one.rank for one in named), tuple(dict.fromkeys(one.host for one in named))
        what = time.time(), replica.number, failure.code, reason, outcome
        self.history.add(JobFailure(*what, replica.life, self.step, ranks, hosts, failure.limit))

    def _log(self, kind: str, replica: ReplicaView, *fields: object) -> None:
        """Write an entry to the journal, unless the life never registered and so has no incarnation."""
        if self._journal is not None and (incarnation := self._view.incarnation(replica.number)):
            try:
                entry = [kind, self._journal.now(), replica.number, incarnation, *fields]
                RUN_FOLDER.sooner_or_later(partial(self._journal, entry))
            except OSError as error:  # the job is worth more than its log
                say(f"the launcher's journal may lack the {kind} of replica {replica.number}: {error}")

    # -- the status ------------------------------------------------------------------------------

    def state_changed(self, replica: ReplicaView) -> None:
        if self._supervisor.script.is_plain:  # the launcher may end before its next report
            self.publish_job()
        self.publish(replica)
        state, ranks, details = replica.state, self._view.ranks, ""
        if state is ProcessState.RESTING and self._supervisor.is_ending:
            return  # it will not be restarted
        if state in (ProcessState.RESTING, ProcessState.AWAY):
            details = ", " + replica.reason.partition(": ConfigError: ")[0]  # a rank has just printed that
        elif state is ProcessState.RUNNING and replica.status.missing:
            details = f", shrunk to {ranks - len(replica.status.missing)} of {ranks} ranks"
        what = f", restart {replica.life}: {STATE_WORDS[state]}"
        if not replica.life:
            what = " started" if state is ProcessState.RUNNING else f": {STATE_WORDS[state]}"
        (say if details else inform)(f"replica {replica.number}{what}{details}")

    def publish(self, replica: ReplicaView) -> None:
        nodes = self._hosts.nodes_of(replica.number)
        report = Report(
            "launcher",
            replica.number,
            replica.life + 1,
            time.time(),
            replica.state.value,
            waiting="" if replica.is_optional else replica.waiting or replica.prompt,
            hosts=tuple(nodes[:HOSTS]),
            host_count=len(nodes),
            records=self.history.latest(replica.number),
        )
        self._publish(fitted(report))

    def publish_job(self) -> None:
        now, view, progress = self._loop.now(), self._view, self._supervisor.progress
        totals, save = self.lost_time.totals(now), self.history.current.newest_save
        report = Report(
            JOB,
            WHOLE_JOB,
            0,
            time.time(),
            "" if not self._supervisor.script.is_plain else STOPPED if view.has_given_notice else PLAIN,
            progress.highest,
            lost=totals.lost,
            waiting="" if view.head and view.head.finished else short(progress.crash_loop(now)),
            saved=(save.name, save.time) if save else None,
            useful_s=totals.useful_s,
            records=self.history.latest(WHOLE_JOB),
            counts=self.history.current.counts,
        )
        self._publish(fitted(report))

    def refresh(self, has_store: bool) -> None:
        """Publish the job, and the spares if they have changed. A store that has reconnected may have been
        restarted, and so gets everything again."""
        is_new, self._had_store = has_store and not self._had_store, has_store
        for replica in self._view if is_new else ():
            self.publish(replica)
        if has_store:
            self.publish_job()
        self._show_metrics()
        self.history.store()
        spares = self._hosts.spares()
        if spares is not None and (is_new or spares != self._spares):
            self._spares = spares
            self._publish(spares_report(*spares))

    def _show_metrics(self) -> None:
        view, totals = self._view, None
        running = view.in_state(ProcessState.RUNNING)
        if view.head is not None or self.lost_time.earlier.steps:  # only a Trainer's job has either
            running = [replica for replica in running if view.contributes(replica.number)]
            totals = self.lost_time.totals(self._loop.now())
        history = self.history.current
        self._monitoring.show(Snapshot(self.step, len(view.replicas), len(running), history, totals))

    def _store_lost_time(self) -> None:
        self._loop.after(ACCOUNT_S, self._store_lost_time)
        self.lost_time.store(self._loop.now())

"""Makes a job on mock GPUs last until each replica that a fault has struck has trained again.

Steps on mock GPUs take much less time than a restart, so the survivors would finish first. Their leaders
therefore delay their votes while a replica starts or fetches the state, except in the first steps of a slow
transfer. If the steps still run out, they move the job's end, as a restart with more steps does.
"""

import time
from collections.abc import Callable
from functools import partial
from typing import Final

import psutil

from faultinject.live.driver import StrikingDriver
from faultinject.live.injector import PHASE_POINTS
from faultinject.run_faults import COMMIT_POINTS, STEP_POINTS, SUMMING_POINT
from ftruntime.control.head_change import HeadChange
from ftruntime.protocol.blame import is_stalled
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Head, Status, successor
from ftruntime.protocol.ids import Round
from ftruntime.protocol.plan import NO_STATE
from ftruntime.protocol.record import Stance
from ftruntime.protocol.session import Session
from ftruntime.stores.query import Connect

from ..gpu.timing.recording import MIN_STEPS_IF_DROPPED
from .faults import SCRIPT_STEPS, has_struck, script_steps
from .progress import STALL, Progress, patience_s, write_commit, write_progress
from .report import EXTENDED, Substitute, report
from .settings import DryRunSettings

POLL_S: Final = 0.05
EXTRA_STEPS: Final = 20  # at most, for each fault
PACED: Final = Substitute("the pace of steps", "survivors waited while a replica restarted")


class Pacing:
    """Decides when the leader ``driver`` votes. ``until`` is the last step that the script has asked for,
    or that of ``--steps``, in which case the script ``has_room`` for more."""

    def __init__(
        self, dry_run: DryRunSettings, driver: StrikingDriver, session: Session, until: int, has_room: bool
    ) -> None:
        self._dry_run = dry_run
        self._driver = driver
        self._session = session
        self._until = until
        self._has_room = has_room
        self.is_over = False  # set at a SIGTERM, after which no replica returns
        self._targets = dry_run.targets
        start_s = time.time() - psutil.Process().create_time()
        self._patience_s = patience_s(dry_run, driver.config, start_s)
        self._waited_s = 0.0  # since all replicas trained, or one registered
        self._incarnations: object = None
        self._fault_is_due = self._awaits_fault()
        self._noted_round = 0
        self._whole_steps = 0  # the newest commits in a row that all replicas have trained
        if until and dry_run.faults and script_steps(dry_run.folder) != until:
            (dry_run.folder / SCRIPT_STEPS).write_text(str(until))

    def note_commits(self) -> None:
        """Write the commits that this leader has newly seen, from which the recoveries are shown."""
        head = self._session.client.head
        if head is not None and head.chain and head.end.round > self._noted_round:
            for commit in head.chain:
                if commit.round > self._noted_round:
                    write_commit(self._dry_run.folder, commit)
                    is_whole = len(commit.contributors) == self._driver.config.replicas
                    self._whole_steps = self._whole_steps + 1 if is_whole else 0
            self._noted_round = head.end.round

    def before_vote(self, round: Round, vote: Callable[[], object]) -> None:
        """Call ``vote`` when no returning replica needs more time in ``round``."""
        head = self._session.client.head
        if head is None or head.round != round or self._session.me not in head.plan.contributors:
            vote()
            return
        plan = head.plan
        # Every leader writes it, since a fast one may commit before the others get here.
        replicas = {member.replica: member.incarnation for member in plan.contributors}
        write_progress(self._dry_run.folder, Progress(plan.base.step, head.until, replicas, round))
        if self._dry_run.faults and (self._absent(head) or self._cannot_save_last(head)):
            report(self._dry_run.folder, PACED)
            latest = self._driver.loop.now() + self._driver.config.timeouts.round / 2
            self._driver.loop.after(POLL_S, partial(self._wait, round, latest, vote))
        else:
            self._waited_s = 0.0
            self._vote(head, vote)

    def _wait(self, round: Round, latest: float, vote: Callable[[], object]) -> None:
        head = self._session.client.head
        if head is None or head.round != round or self.is_over:
            vote()
            return
        self._waited_s = self._waited_s + POLL_S if head.incarnations == self._incarnations else 0.0
        self._incarnations = head.incarnations
        why = next(filter(None, (self._delay_of(head, replica) for replica in self._absent(head))), "")
        why = why or ("the disk is full" if self._cannot_save_last(head) else "")
        if why and self._waited_s > self._patience_s:
            (self._dry_run.folder / STALL).write_text(f"after {self._waited_s:.0f} s, {why}")
        elif why and self._driver.loop.now() < latest:
            self._driver._waits._step_ticks = 0  # or the leader would warn of this wait
            self._driver.loop.after(POLL_S, partial(self._wait, round, latest, vote))
        else:
            self._vote(head, vote)

    def _cannot_save_last(self, head: Head) -> bool:
        """Return whether the job is about to end while a disk is full, for which it would rightly fail."""
        full = self._driver.injector.struck("disk_full")
        return head.end.step + 1 >= head.until and any(age_s < fault.duration for _, fault, age_s in full)

    def _absent(self, head: Head) -> list[int]:
        """Return the replicas that do not train in the open round, and have not left of their own accord."""
        members = self._session.client.members
        # An error of the GPU leaves the script's loop too, but its replica returns.
        excused = [r.member for r in members.records if r.done and r.member.replica not in self._targets]
        excused += [r.member for r in members.records if r.stance is Stance.GONE]
        present = {member.replica for member in (*head.plan.contributors, *filter(head.current, excused))}
        return sorted(set(range(self._driver.config.replicas)) - present)

    def _delay_of(self, head: Head, replica: int) -> str:
        """Return what ``replica`` has yet to do in the open round, or "" if it needs the next round."""
        records = self._session.client.members.live_records(head)
        record = next((each for each in records if each.member.replica == replica), None)
        if record is None or not record.ready:
            return f"replica {replica} has not started again"
        if record.paused:
            self._waited_s = 0.0  # job.pause() may take any time
            return f"replica {replica} is paused"
        for penalty in head.penalties:
            if penalty.member == record.member and (
                record.as_of <= penalty.failed or is_stalled(penalty, record)
            ):
                return f"replica {replica} has not left the failed round {penalty.failed}"
        catcher = head.plan.catcher(record.member)
        if self._driver.slow_fetch.lags(head, catcher):
            return ""
        if catcher and catcher.fetch and (record.held.step < catcher.fetch.step or record.holds(NO_STATE)):
            return f"replica {replica} has not fetched the state of step {catcher.fetch.step}"
        if catcher and catcher.fetch and record.fetching and record.held.step < head.plan.base.step:
            return f"replica {replica} has not replayed step {record.held.step}"
        return ""

    def _awaits_fault(self) -> bool:
        """Return whether a fault in one of the script's steps has yet to strike."""
        dry_run = self._dry_run
        return any(
            (fault.step or 0) < self._until and not has_struck(dry_run.folder, index)
            for index, fault in enumerate(dry_run.spread_faults(self._until) or dry_run.faults)
            if PHASE_POINTS.get(fault.phase or "", fault.point)
            in (*STEP_POINTS, *COMMIT_POINTS, SUMMING_POINT)
        )

    def _lacks_usual_steps(self, head: Head) -> bool:
        """Return whether the prediction needs more steps with all replicas. A script may fail beyond its
        end, so it gets them only if it has room, or is there already."""
        is_whole = len(head.plan.contributors) == self._driver.config.replicas
        may_go_on = self._has_room or head.until > self._until
        return is_whole and may_go_on and self._whole_steps + 1 < MIN_STEPS_IF_DROPPED

    def _vote(self, head: Head, vote: Callable[[], object]) -> None:
        """Call ``vote``, but first add a step to the job if this round would end it too early."""
        # A fault that has struck since the last vote may not have shown yet.
        needs_more = self._fault_is_due or self._absent(head) or self._cannot_save_last(head)
        needs_more = needs_more or self._lacks_usual_steps(head)
        self._fault_is_due = self._fault_is_due and self._awaits_fault()
        limit = self._until + EXTRA_STEPS * len(self._dry_run.faults)
        if not (needs_more and 0 < self._until <= head.end.step + 1 == head.until < limit):
            vote()
            return
        report(self._dry_run.folder, EXTENDED)
        driver = self._driver
        at = Connect(str(driver.settings.store), driver.config.job, driver.settings.token)
        HeadChange(driver.loop, at, _one_more_step, lambda outcome: vote(), driver.config.timeouts.chunk)


def _one_more_step(head: Head) -> Head:
    if head.status is not Status.RUNNING or head.steering.goal is not None or head.until != head.end.step + 1:
        raise ConfigError("another leader or an operator has moved the end")
    return successor(head, until=head.until + 1, by=None)

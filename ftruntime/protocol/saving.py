"""Decides when the job needs a checkpoint, and follows one until the head lists it (design 3.7).

    reason   when                                                     a checkpoint meets it if it has
    -------  -------------------------------------------------------  -------------------------------
    END      the last step is committed                               that step
    EXIT     all holders of the state leave, on SIGTERM or an error   the newest step
             a holder seems to hang, and nobody has trained on        the newest step
    ROUTINE  a multiple of ``checkpoint_every`` is committed          been listed since
             an operator or the clock has asked (``steering.save``)   that step or a later one

``save_turns.py`` says who writes, and ``timeline.py`` for how long the result is valid.
"""

import math
from typing import Final, NamedTuple

from .config import JobConfig
from .effects import Effect, FindCheckpoints, Note, SealCheckpoint
from .going_back import saved_step
from .head import Head, Written
from .ids import MemberId, Round, Step
from .messages import WriteCheckpoint
from .milestones import checkpoint_of
from .record import Held, Need, Reason, SaveStatus
from .recovery import waiting_for
from .save_turns import IDLE, SaveLimits, SaveTurns
from .session import Session
from .timeline import with_listed

SLOW_S: Final = 1.0  # quicker saves lose too little for a warning
MARGIN: Final = 1.5  # in the values that a warning proposes


class Standing(NamedTuple):
    """Where the ranks of a replica are.

    round:          the newest that they have begun
    is_changing:    an order that may change ``held`` is pending
    is_committing:  they have completed a round, whose commit may be on the way
    """

    held: Held
    round: Round
    is_changing: bool
    is_committing: bool


class Saving:
    """A leader's part in the job's saves.

    writing:   the number of the order that the ranks are carrying out, and its checkpoint
    unlisted:  whole checkpoints, written or found here, that wait to be listed
    seconds:   how long this replica's last successful save took, if its driver measures that
    """

    def __init__(self, config: JobConfig, limits: SaveLimits) -> None:
        self._config = config
        self.turns = SaveTurns(limits)
        self.writing: tuple[int, Written] | None = None
        self.unlisted: tuple[Written, ...] = ()
        self.seconds = 0.0
        self._period: int | None = None  # the multiples of ``checkpoint_every`` that the job has passed
        self._is_due = False  # no checkpoint has been listed since the last of them
        self._listed: tuple[Round, Step] = (0, 0)  # the timeline, and the highest step that was listed on it
        self._is_ready = False  # the ranks hold the newest state, and nothing here is about to change that
        self._searched: tuple[Round, frozenset[MemberId]] | None = None  # the round and the leases then
        self._is_searching = False
        self._has_warned = False

    # -- whether to save -----------------------------------------------------------------------------

    def see(self, head: Head, session: Session, ranks: Standing, is_last: bool, out: list[Effect]) -> None:
        """Find out what the job needs now. ``is_last`` says that the state may be lost with this replica."""
        if (listed := (head.timeline, saved_step(head))) > self._listed:
            self._listed, self._is_due = listed, False
        if every := self._config.checkpoint_every:
            period = head.end.step // every
            self._is_due |= self._period is not None and period > self._period
            self._period = period
        if self.unlisted:
            self.unlisted = tuple(one for one in self.unlisted if with_listed(self._config, head, one))
        is_still = not (ranks.is_changing or ranks.is_committing)
        self._is_ready = is_still and ranks.held.lineage == head.end.lineage
        self.turns.set_need(self._need(head, is_last), out)
        self.turns.watch(head, self._statuses(head, session) if self.turns.need else {}, out)

    def _need(self, head: Head, is_last: bool) -> Need | None:
        if head.finished and self._saves_end(head.end.step):
            return None if head.stored(head.end.lineage) else Need(Reason.END, head.end.round)
        if is_last:
            return None if head.stored(head.end.lineage) else Need(Reason.EXIT)
        request = head.steering.save
        if request and request.step <= head.end.step and not any(map(request.met_by, head.checkpoints)):
            return Need(Reason.ROUTINE, request.version, self._period or 0)
        if self._is_due and not head.stored(head.end.lineage):
            return Need(Reason.ROUTINE, 0, self._period or 0)
        return None

    def _saves_end(self, step: Step) -> bool:
        every, save_last = self._config.checkpoint_every, self._config.save_last
        return bool(save_last or (every and (save_last is None or step % every == 0)))

    @property
    def status(self) -> SaveStatus:
        """What this replica's record must show. Only its writer publishes anything for a routine save."""
        turns = self.turns
        shows_need = turns.failures or (self._is_ready and self.is_last_save)
        steps = (one.checkpoint.step for one in self.unlisted)
        writing = self.writing[1].checkpoint.step if self.writing else max(steps, default=None)
        need = turns.need if shows_need else None
        is_whole = bool(self.unlisted) and self.writing is None
        return SaveStatus(writing, need, turns.failures, turns.has_given_up, self.seconds, is_whole)

    def _statuses(self, head: Head, session: Session) -> dict[MemberId, SaveStatus]:
        members = session.client.members
        shown = (r for r in members.records if r.saving != IDLE and members.live(head, r.member))
        return {record.member: record.saving for record in shown} | {session.me: self.status}

    @property
    def is_last_save(self) -> bool:
        need = self.turns.need  # once, since a driver's watchdog asks too
        return need is not None and need.reason is not Reason.ROUTINE

    def has_turn(self, head: Head, session: Session) -> bool:
        """Whether this replica should begin a save."""
        if self.writing or self.unlisted or not (self._is_ready and self.turns.may_try):
            return False
        return self.turns.writer(head, session.client.members, self._statuses(head, session)) == session.me

    def is_busy(self, head: Head) -> bool:
        """Whether this replica is saving a newer state than any that ``head`` lists."""
        step = self.status.writing
        return step is not None and step > saved_step(head)

    def is_pending(self, head: Head, session: Session) -> bool:
        """Whether this replica is saving, or the last save is due and some replica has not given it up."""
        queue = self.turns.queue(head, session.client.members, self._statuses(head, session))
        return self.is_busy(head) or (self.is_last_save and bool(queue))

    # -- one save ------------------------------------------------------------------------------------

    def begin(self, order: int, head: Head, held: Held, after_error: bool) -> WriteCheckpoint:
        """Return the command that makes the ranks write ``held``, which must be on the chain."""
        checkpoint = checkpoint_of(self._config, head, held, after_error and not head.finished)
        round = next(commit.round for commit in head.chain if commit.lineage == held.lineage)
        self.writing = (order, Written(checkpoint, round, head.timeline))
        return WriteCheckpoint(order, checkpoint.name)

    def done(self, order: int, failure: str, ranks: Standing, out: list[Effect]) -> bool:
        """Handle the ranks' reply to ``order`` if that was a checkpoint, and return whether it was."""
        if self.writing is None or self.writing[0] != order:
            return False
        written, self.writing = self.writing[1], None
        if failure:
            # Only a second failure shows that the ranks wait for retries: after a refusal they exit at once.
            seconds = self.turns.long_retry_s if self.turns.failures == 1 else 0.0
            if seconds:
                failure += f"; it is tried again for {seconds:g} s (FTHSDP_HANG_SECONDS)"
            if seconds or not self.turns.failures:  # other retries would only repeat it
                out.append(Note("unsaved", ranks.round, f"checkpoint {written.checkpoint.name}: {failure}"))
            self.turns.failed(out)
            return True
        self.unlisted += (written,)
        out.append(SealCheckpoint(written))
        if self.seconds >= SLOW_S and not self._has_warned:
            for advice in self._advice(ranks.held.step - written.checkpoint.step):
                self._has_warned = True
                out.append(Note("slow-save", ranks.round, f"a save has taken {self.seconds:.0f} s, {advice}"))
        return True

    def _advice(self, steps: int) -> list[str]:
        """Name the settings that leave too little time for a save, during which ``steps`` were trained."""
        every, minutes = self._config.checkpoint_every, self._config.minutes_between_saves
        notice_s, enough_s = self.turns.limits.notice_s, math.ceil(MARGIN * self.seconds)
        found = []
        if 0 < every <= steps:
            found.append(
                f"or {steps} steps, so saves are skipped: raise save_every from {every} to "
                f"{math.ceil(MARGIN * steps)}"
            )
        if 0 < 60 * minutes < self.seconds:
            found.append(
                f"which is longer than the interval: raise save_minutes from {minutes:g} to "
                f"{math.ceil(enough_s / 60)}"
            )
        if 0 < notice_s < self.seconds:
            found.append(
                "so a scheduler may kill the save after SIGTERM: raise its grace period, and "
                f"FTHSDP_NOTICE_SECONDS from {notice_s:g} to {enough_s}"
            )
        return found

    # -- before a rollback ---------------------------------------------------------------------------

    def search(self, head: Head, session: Session, grace_over: bool, out: list[Effect]) -> bool:
        """Look for a checkpoint whose writer has not lived to list it. Return whether the rollback must wait,
        because it could cut that checkpoint off (!). A writer may die at any time, so the search comes when
        nothing else is awaited, and is repeated if a lease changes."""
        if not self.turns.limits.can_search or head.stored(head.end.lineage):
            return bool(self.unlisted)
        members = session.client.members
        moment = (head.round, members.leased)
        is_due = self._searched != moment and not self._is_searching
        if is_due and not waiting_for(self._config, head, members, grace_over or head.sent_back):
            self._searched, self._is_searching = moment, True
            out.append(FindCheckpoints(self._listed[1]))  # one that an operator has dropped must not return
        return self._is_searching or self._searched != moment or bool(self.unlisted)

    def found(self, checkpoints: tuple[Written, ...]) -> None:
        self._is_searching = False
        self.unlisted += checkpoints

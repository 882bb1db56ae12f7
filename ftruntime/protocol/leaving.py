"""Decides when a replica may exit early: on request, to gain GPUs, on SIGTERM or after an error.

No round may fail for it, and the newest state must not be lost (design 3.2, 3.7). A replica that must end and
gets no answer, from the store or from the other holders of that state, saves *alone*.
"""

import enum

from .effects import Effect, Exit, Note
from .going_back import describe_saved, saved_step
from .head import Head, Status
from .ids import MemberId, Round
from .plan import Kind
from .planner import Members
from .record import Held
from .save_turns import holders_of
from .saving import Saving, Standing
from .session import Phase, Session

TAKEN_OUT = "the operator takes this replica out"
NOT_NEEDED = "it got SIGTERM, and the job does not need its state"
GROWS = "this replica restarts with more GPUs"
ENDED = "all replicas got SIGTERM"
# The notes that a driver acts on.
STOPPED = "stopped"
LAST_HOLDER = "last-holder"
DISMISSED = "dismissed"


class Departure(enum.Enum):
    """Why a replica's processes are about to end."""

    NONE = 0
    NOTICE = 1  # SIGTERM: it trains until a plan omits it, and then exits
    STOPPED = 2  # a rank trains no more, and waits until the state is safe
    DISMISSED = 3  # that rank may have exited, so the replica can save no more


class Then(enum.Enum):
    """What the leader of a replica that must end does next."""

    NOTHING = 0
    SAVE = 1
    DISMISS = 2


class Leaving:
    """Holds a replica's reasons to exit.

    is_asked:    an operator or SIGTERM has asked it to leave
    is_alone:    it saves without waiting for its turn
    is_break:    the first rank that has stopped has left its loop without an error
    grow_after:  the round that was open when a GPU came back
    """

    def __init__(self) -> None:
        self.departure = Departure.NONE
        self.is_asked = False
        self.is_alone = False
        self.is_break = False
        self.grow_after: Round | None = None

    @property
    def must_end(self) -> bool:
        return self.departure in (Departure.NOTICE, Departure.STOPPED)

    def nobody_stays(self, head: Head, session: Session) -> bool:
        """Whether this replica is about to end, and all holders of the newest state are leaving."""
        if not self.must_end or head.finished:
            return False
        members = session.client.members
        holders = holders_of(head, members)
        return bool(holders) and not any(map(members.stays, holders))

    def saves_alone(self, session: Session) -> bool:
        return self.must_end and (self.is_alone or session.phase is Phase.HEADLESS)

    def exit_if_spare(
        self, head: Head, me: MemberId, held: Held, is_running: bool, out: list[Effect]
    ) -> None:
        """Exit to leave the job or to gain GPUs, unless peers may train from this replica's state (!)."""
        is_doubtful = self.departure is Departure.STOPPED and _doubted(head) >= {*head.plan.contributors}
        holder = (head.plan.kind is not Kind.TRAIN or is_doubtful) and held.lineage == head.end.lineage
        needed = holder or is_running or me in head.plan.contributors
        if self.is_asked and not needed and head.status is Status.RUNNING:
            out.append(Exit(TAKEN_OUT if self.departure is Departure.NONE else NOT_NEEDED, restart=True))
        elif not needed and self._may_grow(head, me):
            out.append(Exit(GROWS, restart=True))

    def _may_grow(self, head: Head, me: MemberId) -> bool:
        """Whether this shrunk replica may restart with more GPUs: a plan made after its request must omit it.
        Otherwise a planner that missed the request may be making it a contributor right now (!)."""
        if self.grow_after is None or head.round <= self.grow_after or head.status is not Status.RUNNING:
            return False
        return bool(head.plan.contributors) and head.plan.catcher(me) is None

    def depart(self, session: Session, saving: Saving, ranks: Standing, out: list[Effect]) -> Then:
        """Let a replica that must end go, once its state is saved, held elsewhere, or cannot be saved."""
        head = session.client.head
        is_stopped = self.departure is Departure.STOPPED
        if head is None or session.phase in (Phase.REGISTERING, Phase.GONE):
            return self._dismiss() if is_stopped else Then.NOTHING
        is_stored = bool(head.stored(head.end.lineage))
        if self.nobody_stays(head, session) and not (ranks.is_committing or saving.is_pending(head, session)):
            # With save_last=False, an error first passes for a break, and the store may still show the record
            # which said that this replica saves no more. Its ranks can save once their order is carried out.
            own = session.client.members.record(session.me)
            if is_stopped and ranks.is_changing and not is_stored and own is not None and own.unsaved:
                return Then.NOTHING
            # The plan may name only holders that have died since, so that nobody has the turn to save.
            if is_stopped and not ranks.is_changing and ranks.held.lineage == head.end.lineage:
                return self._save_alone(head, saving, ranks, out)
            return self._depart_as_last(describe_saved(head), ranks.round, out)
        if is_stopped and (is_stored or others_hold_state(head, session.client.members, session.me)):
            return self._dismiss()
        if self.saves_alone(session) and not ranks.is_changing:
            return self._save_alone(head, saving, ranks, out)
        return Then.NOTHING

    def _save_alone(self, head: Head, saving: Saving, ranks: Standing, out: list[Effect]) -> Then:
        """Save the state that the ranks hold, without the store, and then depart."""
        held = ranks.held
        is_needed = head.on_chain(held.lineage) and held.step > saved_step(head)
        if not is_needed or saving.turns.has_given_up:
            return self._depart_as_last(describe_saved(head), ranks.round, out)
        for checkpoint in (one.checkpoint for one in saving.unlisted):
            if checkpoint.lineage == held.lineage:
                saved = f"step {held.step} is saved for the next start ({checkpoint.name})"
                return self._depart_as_last(saved, ranks.round, out)
        return Then.SAVE if saving.turns.may_try and saving.writing is None else Then.NOTHING

    def _depart_as_last(self, saved: str, round: Round, out: list[Effect]) -> Then:
        if self.departure is Departure.STOPPED:
            out.append(Note(LAST_HOLDER, round, saved))
            return self._dismiss()
        why = "it got SIGTERM without a store" if self.is_alone else ENDED
        out.append(Exit(f"{why}, and {saved}", restart=True))
        return Then.NOTHING

    def _dismiss(self) -> Then:
        self.departure = Departure.DISMISSED
        return Then.DISMISS


def others_hold_state(head: Head, members: Members, me: MemberId) -> bool:
    """Whether ``me`` is out of the plan, and the job goes on without its state."""
    return me not in head.plan.contributors and another_holder_stays(head, members, me)


def another_holder_stays(head: Head, members: Members, me: MemberId) -> bool:
    """Whether a holder of the newest state stays. The record of ``me`` must have come back from the store, or
    two that stop together could each rely on the other (!)."""
    if members.stays(me) or head.status is not Status.RUNNING:
        return False
    holders = set(holders_of(head, members)) - _doubted(head)
    return any(members.live(head, one) and members.stays(one) for one in holders)


def _doubted(head: Head) -> set[MemberId]:
    """Return the members that were blamed since the last commit. Such a one is planned for want of others,
    and may have died with its lease (!)."""
    return {penalty.member for penalty in head.penalties if penalty.failed > head.end.round}

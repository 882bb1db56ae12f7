"""Decides which replica saves, by one rule for all reasons (design 3.7).

    the replicas' records show             what follows
    -------------------------------------  ------------------------------------------------------------
    a save that runs                       no other begins
    a save that has run for too long       it may still finish, but the turn passes on
    no save                                the holder of the state with the fewest failures writes
    a failure                              that replica pauses for ``RETRY_S``
    a failure after its deadline           that replica gives up

Safety does not depend on this. Two replicas with different views of the store may both save.
"""

import enum
from typing import Final, NamedTuple

from .effects import Effect, SetTimer
from .going_back import saved_step
from .head import Head
from .ids import MemberId, Step
from .planner import Members
from .record import Need, Reason, SaveStatus

RETRY_S: Final = 2.0
DEADLINE_S: Final = 45.0  # from a replica's first failure; a last save has other deadlines
ANSWER_S: Final = 2.0  # for all holders to show that they are ready for the last save
# Of the notice. A save that fits into it is seldom doubled, and a quick second writer can still finish.
PATIENCE_SHARE: Final = 0.7
MAX_DOUBLINGS: Final = 6
IDLE: Final = SaveStatus()


class SaveLimits(NamedTuple):
    """What a driver knows about its storage and its time.

    notice_s:     how long a scheduler is expected to wait after SIGTERM
    transfer_s:   how long ordinary storage takes for the bytes of a rank's state
    has_storage:  if not, a failed save is not repeated
    can_search:   whether it carries out ``FindCheckpoints``
    retry_s:      how long a last save is tried without SIGTERM, if that is longer than with it
    """

    notice_s: float = 25.0
    transfer_s: float = 0.0
    has_storage: bool = True
    can_search: bool = False
    retry_s: float = 0.0


class Wait(enum.IntEnum):
    ANSWERS = 1
    WRITER = 2
    RETRY = 3
    DEADLINE = 4


class SaveTurns:
    """One leader's view of whose turn it is to meet ``need``, and its own ``failures`` at that."""

    def __init__(self, limits: SaveLimits) -> None:
        self.limits = limits
        self.need: Need | None = None
        self.failures = 0
        self.has_given_up = False
        self._awaited: tuple[MemberId, Step] | None = None  # the save that runs
        self._hung: tuple[tuple[MemberId, Step], ...] = ()  # those that run, and are no longer waited for
        self._waits: dict[Wait, int] = {}  # the tags of the timers that have yet to fire
        self._tag = 0

    def set_need(self, need: Need | None, out: list[Effect]) -> None:
        """Begin to count failures anew if ``need`` is a new one."""
        if need == self.need:
            return
        self.need, self.failures, self.has_given_up = need, 0, False
        self._waits = {wait: tag for wait, tag in self._waits.items() if wait is Wait.WRITER}
        if need is not None and need.reason is not Reason.ROUTINE:
            self._wait(Wait.ANSWERS, ANSWER_S, out)

    def watch(self, head: Head, statuses: dict[MemberId, SaveStatus], out: list[Effect]) -> None:
        """Time the save that runs. Every leader does that itself, because the writer may be frozen."""
        writers = [(member, one.writing) for member, one in statuses.items() if one.writing is not None]
        running = [(member, step) for member, step in writers if step > saved_step(head)]
        self._hung = tuple(save for save in self._hung if save in running)
        awaited = min((save for save in running if save not in self._hung), default=None)
        if awaited is None:
            self._waits.pop(Wait.WRITER, None)
        elif awaited != self._awaited:
            expected_s = PATIENCE_SHARE * self.limits.notice_s + self.limits.transfer_s
            patience_s = max(expected_s, *(2 * one.seconds for one in statuses.values()))
            # Storage that is slow for all must not get a copy from each replica.
            self._wait(Wait.WRITER, patience_s * (1 << min(len(self._hung), MAX_DOUBLINGS)), out)
        self._awaited = awaited

    def failed(self, out: list[Effect]) -> None:
        """Count a failed save of this replica, and pause or give up."""
        if not self.failures and self.limits.has_storage:
            self._wait(Wait.DEADLINE, self.long_retry_s or self._short_retry_s, out)
        self.failures += 1
        self.has_given_up = Wait.DEADLINE not in self._waits
        self._wait(Wait.RETRY, RETRY_S, out)

    @property
    def _short_retry_s(self) -> float:
        must_end = self.need is not None and self.need.reason is Reason.EXIT
        return max(0.0, self.limits.notice_s - 2 * RETRY_S) if must_end else DEADLINE_S

    @property
    def long_retry_s(self) -> float:
        """``limits.retry_s`` if it applies to the present need, or else 0."""
        is_last = self.need is not None and self.need.reason is not Reason.ROUTINE
        applies = is_last and self.limits.has_storage and self.limits.retry_s > self._short_retry_s
        return self.limits.retry_s if applies else 0.0

    def hurry(self, out: list[Effect]) -> None:
        """Take in SIGTERM, which shortens the deadline of a last save."""
        if self.long_retry_s and Wait.DEADLINE in self._waits:
            self._wait(Wait.DEADLINE, self._short_retry_s, out)
        self.limits = self.limits._replace(retry_s=0.0)

    @property
    def may_try(self) -> bool:
        return self.need is not None and not self.has_given_up and Wait.RETRY not in self._waits

    def queue(self, head: Head, members: Members, statuses: dict[MemberId, SaveStatus]) -> list[MemberId]:
        """Return the holders of the newest state that may still save it, in the order of their turns."""
        need = self.need
        if need is None:
            return []
        skips_silent = need.reason is not Reason.ROUTINE and Wait.ANSWERS not in self._waits
        holders = holders_of(head, members)
        # Only this leader's own status is known without a lease. Its state may be the only copy (!).
        ready = (member for member, one in statuses.items() if one.need == need and member not in holders)
        lapsed = tuple(member for member in ready if member not in members.leased)
        holders += lapsed
        ranked = []
        for place, member in enumerate(holders):
            status = statuses.get(member, IDLE)
            tried = status if status.need == need else IDLE
            record = members.record(member)
            is_able = member in statuses or members.live(head, member)
            if is_able and not tried.has_given_up and not (record and record.unsaved):
                is_occupied = status.writing is not None and not status.is_whole
                is_doubtful = is_occupied or member in lapsed or (skips_silent and tried is IDLE)
                turn = (place - need.turn) % len(holders)
                ranked.append((is_doubtful, not members.stays(member), tried.failures, turn, member))
        return [member for *_, member in sorted(ranked)]

    def writer(self, head: Head, members: Members, statuses: dict[MemberId, SaveStatus]) -> MemberId | None:
        """Return the replica that should begin a save now, if any should."""
        if self.need is None or self._awaited is not None:
            return None
        queue = self.queue(head, members, statuses)
        # A holder that has not answered may still commit a step, which would then need a second save.
        if self.need.reason is Reason.EXIT and Wait.ANSWERS in self._waits:
            if any(statuses.get(member, IDLE).need != self.need for member in queue):
                return None
        return next(iter(queue), None)

    def awaits(self, tag: int) -> bool:
        return tag in self._waits.values()

    def timer(self, tag: int) -> None:
        if self._awaited is not None and self._waits.get(Wait.WRITER) == tag:
            self._hung += (self._awaited,)
        self._waits = {wait: other for wait, other in self._waits.items() if other != tag}

    def _wait(self, wait: Wait, seconds: float, out: list[Effect]) -> None:
        self._tag += 1
        self._waits[wait] = self._tag
        out.append(SetTimer("save", self._tag, seconds))


def holders_of(head: Head, members: Members) -> tuple[MemberId, ...]:
    """Return the members that have the newest committed state. Normally these are the plan's contributors.

    If nobody trains, they are the live members whose records show that state. In a finished job, a live
    contributor of the last step also counts if it has not updated its record since that step.
    """
    if head.plan.contributors:
        return head.plan.contributors
    found = {record.member for record in members.live_records(head) if record.holds(head.end.lineage)}
    if head.finished:
        for member in head.end.contributors:
            record = members.record(member)
            if members.live(head, member) and (record is None or record.as_of <= head.end.round):
                found.add(member)
    return tuple(sorted(found))

"""The end of a job: a leader tracks which replicas lack the final state, and when to exit (design 3.7).

A head whose chain has reached ``until`` is final: no commit or rollback follows. Its plan and all later ones
are of kind CATCH_UP: replicas that have the final state serve it to the others.

    state      event                          next       what the leader does
    ---------  -----------------------------  ---------  ------------------------------------------
    WORKING    the head is final              LINGERING  waits for ``linger`` seconds at most
    LINGERING  everybody has the last state,  OVER       tells its ranks, releases its lease; the
               or ``linger`` has passed                  processes exit successfully
    LINGERING  it lacks the last state, and   UNSERVED   exits for good with an error
               no source is left
    LINGERING  a process has registered that  WORKING    trains on
               asks for more steps

Replicas wait ``PATIENCE`` times as long for a live replica that is fetching as for an absent one.
"""

from __future__ import annotations

import enum

from .config import JobConfig
from .effects import Effect, Note, SetTimer
from .head import Commit, Head, Status
from .ids import MemberId, Replica
from .planner import Members
from .record import Record

PATIENCE = 10


class EndingState(enum.IntEnum):
    WORKING = 1
    LINGERING = 2
    OVER = 3
    UNSERVED = 4


MOVES: dict[EndingState, frozenset[EndingState]] = {
    EndingState.WORKING: frozenset({EndingState.LINGERING}),
    EndingState.LINGERING: frozenset({EndingState.OVER, EndingState.UNSERVED, EndingState.WORKING}),
    EndingState.OVER: frozenset(),
    EndingState.UNSERVED: frozenset(),
}


class Ending:
    """One leader's state at the end of a job. ``last``: the final commit, if known."""

    __slots__ = ("_number", "_passed", "last", "state")

    def __init__(self) -> None:
        self.state = EndingState.WORKING
        self.last: Commit | None = None
        self._number = 0  # tag of the current ``linger`` timer
        self._passed = 0  # how many ``linger`` periods have elapsed

    def clone(self) -> Ending:
        other = Ending()
        other.state, other.last = self.state, self.last
        other._number, other._passed = self._number, self._passed
        return other

    def awaits(self, tag: int) -> bool:
        """Whether the timer ``linger`` with ``tag`` is still relevant."""
        return self.state is EndingState.LINGERING and tag == self._number

    def timer(self, tag: int, config: JobConfig, out: list[Effect], counts: bool = True) -> None:
        """Timer ``linger``. Time does not count while a replica pauses: it will need the last state."""
        if self.awaits(tag):
            self._passed += int(counts)
            self._wait(config, out)

    def see(self, head: Head, config: JobConfig, out: list[Effect]) -> None:
        """Start lingering when the head becomes final; resume work if the job is extended."""
        if self.state is EndingState.WORKING and head.finished:
            self._move(EndingState.LINGERING)
            self.last, self._passed = head.end, 0
            out.append(Note("final", head.end.round, f"step {head.end.step} is the last"))
            self._wait(config, out)
        elif self.state is EndingState.LINGERING and not head.finished:
            self._move(EndingState.WORKING)
            self.last = None
            out.append(Note("goes-on", head.round, f"the job goes on to step {head.until}"))

    def part(self, head: Head, config: JobConfig, members: Members, me: MemberId, busy: bool) -> bool:
        """Whether this replica, which has the final state, may exit. ``busy``: a checkpoint is pending."""
        if self._passed >= PATIENCE:
            return self._over()
        waits = self._passed == 0 and bool(awaited(head, members))
        if busy or waits or any(m != me for m in behind(head, members)):
            return False
        return self._over()

    def headless(self) -> bool:
        """Whether this replica, which has the final state, has waited long enough for a lost head."""
        return self._passed > 0 and self._over()

    def stranded(self, head: Head, members: Members, me: MemberId) -> bool:
        """Whether this replica, which lacks the final state, must give up: no source or no time is left."""
        hope = bool(servers(head, members, me) or readable(head, members))
        if head.status is not Status.RUNNING:  # leases were lost with the store and will be renewed
            hope = hope or self._passed == 0
        if hope and self._passed < PATIENCE:
            return False
        self._move(EndingState.UNSERVED)
        return True

    def _over(self) -> bool:
        self._move(EndingState.OVER)
        return True

    def _wait(self, config: JobConfig, out: list[Effect]) -> None:
        self._number += 1
        out.append(SetTimer("linger", self._number, config.timeouts.linger))

    def _move(self, state: EndingState) -> None:
        assert state in MOVES[self.state], f"ending: {self.state.name} to {state.name}"
        self.state = state


def _has_it(head: Head, record: Record | None) -> bool:
    return record is not None and record.holds(head.end.lineage)


def awaited(head: Head, members: Members) -> list[Replica]:
    """Replicas whose current incarnation has not reported the final state, except those that are leaving."""
    found = []
    for replica, (incarnation, _) in enumerate(head.incarnations):
        record = members.record(MemberId(replica, incarnation))
        if not _has_it(head, record) and not (record is not None and record.leaving):
            found.append(replica)
    return found


def behind(head: Head, members: Members) -> list[MemberId]:
    """Live members that have not reported the final state."""
    live = sorted(m for m in members.leased if head.current(m))
    return [m for m in live if not _has_it(head, members.record(m))]


def servers(head: Head, members: Members, me: MemberId) -> list[MemberId]:
    """Other live members that hold the final state, or have not reported the last round's outcome yet."""
    found = []
    for member in sorted(m for m in members.leased if head.current(m) and m != me):
        record = members.record(member)
        if record is None or record.as_of <= head.end.round or _has_it(head, record):
            found.append(member)
    return found


def readable(head: Head, members: Members) -> str:
    """The recorded checkpoint of the end of the chain; "" if there is none or nobody can read it."""
    name = head.stored(head.end.lineage)
    return "" if name in members.unreadable(head) else name

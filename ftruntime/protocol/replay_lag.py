"""Notices that a catcher applies its held rounds no faster than the others commit new ones (design 3.5).

It would never return, so it asks them to delay their commits until it is level. Each finished update renews
that request for one more round, so a catcher that hangs is not waited for again and again.
"""

from typing import Final, NamedTuple

from .effects import Effect, Note
from .head import Head
from .ids import Round, Step

LOST_STEPS: Final = 3


class ReplayLag(NamedTuple):
    """Compares a catcher's updates with the job's commits. Methods return an updated copy.

    began_at:  the job's step when the newest update began
    lost:      the steps committed during those updates in a row that have gained nothing
    until:     the last round whose commit should wait; 0 if it has never asked for that
    """

    began_at: Step = 0
    lost: int = 0
    until: Round = 0

    def begun(self, head: Head) -> ReplayLag:
        return self._replace(began_at=head.end.step)

    def applied(self, head: Head, out: list[Effect]) -> ReplayLag:
        committed = head.end.step - self.began_at
        lost = self.lost + committed if committed > 0 else 0
        if lost < LOST_STEPS and not self.until:
            return self._replace(lost=lost)
        if not self.until:
            detail = "it replays updates more slowly than the others train, so they wait until it is level"
            out.append(Note("lagging", head.round, detail))
        return self._replace(until=head.round + 1)

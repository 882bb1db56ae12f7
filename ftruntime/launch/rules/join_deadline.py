"""Decides when a life that has not joined the job counts as hung. It does no I/O.

Before it joins, a life imports, starts CUDA and NCCL, and compiles. A long compilation uses the CPU, but so
does a wait for a GPU, so work only postpones the deadline:

    the life                                   is ended after
    -----------------------------------------  ---------------------------------------------------------
    neither computes nor moves data            ``hang_s`` of that
    computes, and no life has joined yet       12 times ``hang_s``
    computes                                   3 times ``hang_s``, or twice the longest start so far
    has no Trainer, and computes               12 times ``hang_s`` without an advance (``stalls.py``), if
                                               the user has asked for restarts. Otherwise only the
                                               timeout of its collectives ends it

Each missed deadline doubles the replica's next one, so a start that is merely slow succeeds in the end. For
a script without a Trainer, which never joins, the doubling begins anew with a hang at another step. Once the
others have finished, it ends at twice the longest start, or all hosts could idle as long as they trained.
"""

from collections import Counter
from typing import Final

from ftruntime.health.step_count import StepCount
from ftruntime.protocol.ids import Replica

from .restart_policy import MOST_DOUBLINGS

LOOKS: Final = 5  # at a life within ``hang_s``
FIRST_WORK: Final = 12
LATER_WORK: Final = 3


class JoinDeadlines:
    """Detects replicas that take too long to join the job. Call ``look`` for each every ``interval_s``.

    Time is counted in those calls, so it stops while the launcher is suspended or cannot reach the store.
    """

    def __init__(self, hang_s: float, wants_restarts: bool = False) -> None:
        self._wants_restarts = wants_restarts
        self.interval_s = hang_s / LOOKS
        self._looks: dict[Replica, int] = {}
        self._idle = Counter[Replica]()  # looks in a row without work
        self._advanced_at: dict[Replica, int] = {}  # the look after which a rank or child last advanced
        self._missed = Counter[Replica]()
        self._longest: int | None = None
        self._counts: dict[Replica, StepCount] = {}  # of lives that have stepped without joining
        self._hung_at = 0  # the step of the last such hang
        self.missed_s = 0.0  # the limit for which ``look`` has last ended a life

    def awaits(self, replica: Replica) -> bool:
        return replica in self._looks

    def is_overdue(self, replica: Replica) -> bool:
        """Whether a start is idle, and has taken over twice as long as any other."""
        return self._looks.get(replica, 0) > 1 + 2 * (self._longest or 0) and self._idle[replica] > 0

    def stall(self, replica: Replica, is_plain: bool) -> str:
        """Describe a life without progress after ``hang_s``, twice that and so on. Otherwise return ""."""
        periods, rest = divmod(self._looks.get(replica, 1) - 1, LOOKS)
        if rest or periods.bit_count() != 1:
            return ""
        return f"{self._lack(replica, is_plain)} for {periods * LOOKS * self.interval_s:g} s"

    def _lack(self, replica: Replica, is_plain: bool) -> str:
        count = self._counts[replica]
        if count.step:
            return f"has taken no optimizer step since step {count.step}"
        if count.signs:
            return "has stopped running its model"
        return "has taken no optimizer step" if is_plain else "has not joined the job"

    def started(self, replica: Replica) -> None:
        self._looks[replica] = self._advanced_at[replica] = 0
        self._idle[replica] = 0
        self._counts[replica] = StepCount()

    def see(self, replica: Replica, count: StepCount) -> None:
        """Restart the timer of ``replica`` if ``count`` shows a new sign of life."""
        if count != self._counts.get(replica, StepCount()):
            self.started(replica)
            self._counts[replica] = count

    def advanced(self, replica: Replica) -> None:
        self._advanced_at[replica] = self._looks.get(replica, 0)

    def joined(self, replica: Replica) -> None:
        if (looks := self._looks.pop(replica, None)) is None:  # it has ended meanwhile
            return
        self._longest = max(looks, self._longest or 0)
        if looks < LOOKS:
            self._missed[replica] = 0

    def ended(self, replica: Replica) -> None:
        self._looks.pop(replica, None)

    def look(self, replica: Replica, computes: bool, is_plain: bool = False, is_over: bool = False) -> str:
        """Advance the start-up timer of ``replica``. Return why it must be killed, or "" if it has more time.
        ``computes`` says whether it has worked since the last call, ``is_over`` that the others are done."""
        self._looks[replica] += 1
        self._idle[replica] = 0 if computes else self._idle[replica] + 1
        patience = LOOKS << min(self._missed[replica], MOST_DOUBLINGS)
        if is_over:
            patience = min(patience, max(LOOKS, 2 * (self._longest or 0)))
        step = self._counts[replica].step
        if self._longest is None:
            most = FIRST_WORK * patience
        else:
            most = max(LATER_WORK * patience, 2 * self._longest)
        busy = self._looks[replica] - (self._advanced_at[replica] if is_plain else 0)
        # The first look may come at any time after the start, so it counts for nothing.
        if self._idle[replica] > patience:
            self.missed_s = patience * self.interval_s
            what = f"has been idle for {self.missed_s:g} s"
        elif busy > most and (self._wants_restarts or not is_plain):
            self.missed_s = most * self.interval_s
            what = f"is still computing after {self.missed_s:g} s"
        else:
            return ""
        self._missed[replica] = 1 if step and step != self._hung_at else self._missed[replica] + 1
        self._hung_at = step
        lack = self._lack(replica, is_plain)
        longer = "" if is_over else "; the next restart gets longer"
        return f"it {lack}, and {what} (FTHSDP_HANG_SECONDS){longer}"

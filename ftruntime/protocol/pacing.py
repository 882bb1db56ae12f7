"""A leader's view of its replica's speed: measures it, reports a straggler, and orders its eviction."""

from .config import JobConfig
from .effects import Effect, Note
from .head import Head
from .ids import MemberId, Round
from .messages import Evict
from .planner import Members
from .stragglers import Stragglers
from .timing import PaceMeter, Timing


class Pacing:
    def __init__(self, config: JobConfig) -> None:
        self._config = config
        self.meter = PaceMeter(config.slow_seconds / 4)
        self._reviewed: Round = 0
        self._named = ""
        self._sits_out = False

    def measured(self, timing: Timing, missed: bool) -> None:
        self.meter.add(timing, missed, trial=self._sits_out)

    def review(self, head: Head, me: MemberId, members: Members, out: list[Effect]) -> Evict | None:
        """Log once a round if this replica becomes slow or recovers. Return an order to evict it, or None."""
        plan = head.plan
        if plan.round <= self._reviewed or not plan.contributors:
            return None
        self._reviewed = plan.round
        found = Stragglers(self._config, plan.base.step, members.live_records(head))
        able = sorted({me.replica, *(member.replica for member in plan.contributors)})
        left_out = me not in plan.contributors
        too_slow = me.replica in found.eased and me.replica in found.sitting_out(able)
        sits_out = too_slow and (left_out or self._sits_out)
        who, how = found.finding(me.replica)
        reason = f"straggler: {who} {how}" + ("; the job is faster without its replica" if sits_out else "")
        if who and (who, sits_out) != (self._named, self._sits_out):
            out.append(Note("slow", plan.round, reason))
        elif self._named and not who:
            out.append(Note("keeps-pace", plan.round, f"{self._named} is no straggler any more"))
        self._named, self._sits_out = who, sits_out
        if sits_out and left_out and self._config.stragglers == "replace":
            return Evict(found.slow_position(me.replica) or 0, reason)
        return None

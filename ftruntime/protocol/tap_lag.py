"""Notices that a catcher's tap delivers sums more slowly than the others make them (design 3.5).

Such a catcher would never return, because each new state that it fetches falls behind in the same way.

    how late the sums are                       what its leader does
    ------------------------------------------  ------------------------------------------------------------
    two steps                                   names the replica
    ``served_rounds`` steps, or the tap broke   asks the contributors to commit a round only once the catcher
                                                has its sums, for at most two catch-up windows of rounds

Each wait has the bound of ``advice.should_wait``. With ``served_rounds`` 0 a late catcher gets no help.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from .config import JobConfig
from .effects import Effect, Note
from .ids import Round

LATE_STEPS: Final = 2
WINDOWS: Final = 2


class TapLag(NamedTuple):
    """What a catcher has said since it last trained.

    named:          whether it was named
    awaited_until:  the last round whose commit waits for it; 0 if it has not asked for that
    """

    named: bool = False
    awaited_until: Round = 0

    def is_awaited(self, round: Round) -> bool:
        return round <= self.awaited_until

    def after(self, config: JobConfig, round: Round, steps: int, broken: bool, out: list[Effect]) -> TapLag:
        """Return the state once the sums are ``steps`` late in ``round``. ``broken``: some will not come."""
        if steps < LATE_STEPS or not config.served_rounds or self.awaited_until:
            return self
        rounds = WINDOWS * config.catch_up.window
        if not self.named:
            cost = f"if that lasts, they wait for it in at most {rounds} steps"
            out.append(
                Note("lagging", round, f"its link brings the sums slower than the others train; {cost}")
            )
        return TapLag(True, round + rounds if broken or steps >= config.served_rounds else 0)

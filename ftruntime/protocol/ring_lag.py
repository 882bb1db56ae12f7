"""Detects that a catcher slows the all-reduce, in which it takes part with zero gradients (design 3.5).

Such a catcher cannot fall behind, because every step waits for it. The only sign is that steps take longer.
So a contributor compares its step times with those before the catcher joined. This works with any all-reduce.
"""

from typing import NamedTuple

from .batch import sample_count
from .config import JobConfig
from .ids import MemberId
from .plan import Plan
from .tap_lag import LATE_STEPS


class StepTime(NamedTuple):
    """The duration of a step in a ring of ``members``, whose busiest replica had ``samples``."""

    seconds: float = 0.0
    samples: int = 1
    members: int = 0


class RingLag(NamedTuple):
    """Holds a contributor's step times, to notice a catcher that slows the ring. Methods return a new value.

    began_at:    when the running round began; None if it reuses gradients, and so is not timed
    last:        the time of the newest step without a catcher in the ring
    widest:      like ``last``, but for the largest ring so far, because a ring of one sends nothing
    catchers:    the catchers that were in the ring in the newest step
    slow_steps:  the number of consecutive slow steps with those catchers; after the warning, all steps count
    """

    began_at: float | None = None
    last: StepTime = StepTime()
    widest: StepTime = StepTime()
    catchers: tuple[MemberId, ...] = ()
    slow_steps: int = 0

    def committed(self, config: JobConfig, plan: Plan, now: float) -> tuple[RingLag, str]:
        """Time the step that ``plan`` committed. Return the updated tracker, and a warning if catchers slow
        the ring, or else ""."""
        if self.began_at is None:
            return self, ""
        step = StepTime(now - self.began_at, max(map(sample_count, plan.ranges)), len(plan.contributors))
        catchers = tuple(catcher.member for catcher in plan.catchers if catcher.zeros)
        if not catchers:
            return RingLag(None, step, step if step.members >= self.widest.members else self.widest), ""
        usual_s = max(old.seconds * max(1.0, step.samples / old.samples) for old in (self.last, self.widest))
        slow = usual_s > 0 and step.seconds > max(usual_s * config.slow_factor, usual_s + config.slow_seconds)
        before = self.slow_steps if catchers == self.catchers else 0
        slow_steps = before + 1 if slow or before >= LATE_STEPS else 0
        lag = RingLag(None, self.last, self.widest, catchers, slow_steps)
        if slow_steps != LATE_STEPS:
            return lag, ""
        names = " and ".join(f"replica {member.replica}" for member in catchers)
        return (
            lag,
            f"with {names} catching up in the ring, a step takes {step.seconds:.1f} s, not {usual_s:.1f} s",
        )

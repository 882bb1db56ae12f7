"""Times how long ranks compute and send. Votes carry the timings to the leader, which publishes their median.

A leader writes its record only when the median changes, so a steady job adds no traffic to the store.
"""

from typing import Final

import msgspec

from .ids import Position, Replica, Step

WINDOW: Final = 15  # steps of which the median is taken
FEWEST: Final = 8  # measurements before the first pace
COMPUTE_CHANGE, COARSE_CHANGE = 0.03, 0.25  # relative changes that are put on record


class LinkTime(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """How long the rank at ``position``, once it had all sums, waited for replica ``to`` to get them too."""

    seconds: float = 0.0
    position: Position = 0
    to: Replica = -1


class Timing(msgspec.Struct, frozen=True, array_like=True):
    """Holds the forward and backward time for ``samples`` in ``step``, over some ranks of one replica.

    seconds:              the time of the slowest rank
    position, busiest_s:  the rank that worked longest, not counting waits for other ranks, and its time
    idlest_s:             the shortest working time of any of the ranks
    link:                 the slowest of their links
    """

    step: Step
    samples: int
    seconds: float
    position: Position
    busiest_s: float
    idlest_s: float
    link: LinkTime = LinkTime()

    @property
    def sample_s(self) -> float:
        return self.seconds / self.samples

    @property
    def imbalance(self) -> float:
        """The share of the time for which the busiest rank keeps the idlest waiting."""
        return (self.busiest_s - self.idlest_s) / self.seconds if self.seconds else 0.0


def merged(one: Timing | None, other: Timing) -> Timing:
    """Combine two timings of one step, whatever their order. For different steps, return ``other``."""
    if one is None or one.step != other.step:
        return other
    busiest = max(one, other, key=lambda timing: (timing.busiest_s, -timing.position))
    seconds, idlest_s = max(one.seconds, other.seconds), min(one.idlest_s, other.idlest_s)
    return msgspec.structs.replace(
        busiest, seconds=seconds, idlest_s=idlest_s, link=max(one.link, other.link)
    )


class Pace(msgspec.Struct, frozen=True, array_like=True):
    """Holds a replica's ``median`` timing as of ``step``. ``before`` is its previously published median."""

    step: Step
    median: Timing
    before: Timing | None = None

    def at(self, step: Step) -> Timing | None:
        """Return the median timing that applies to ``step``.

        A new median takes effect only after two steps. Otherwise, when the whole job slows down, the first
        replica to report its new timing would be taken for a straggler.
        """
        return self.before if self.step <= step < self.step + 2 else self.median


class PaceMeter:
    """The last timings of one replica. ``copy.copy`` makes an independent copy.

    noise_s: the median is not published again for a change of fewer seconds
    """

    def __init__(self, noise_s: float) -> None:
        self._noise_s = noise_s
        self._timings: tuple[Timing, ...] = ()
        self._missed = 0  # steps in a row that went on without this replica
        self.pace: Pace | None = None

    def add(self, timing: Timing, missed: bool, trial: bool) -> None:
        """Add one step's timing, and update ``pace`` if the median has changed enough.

        missed:  whether the others gave up waiting. That is costly, so two such steps in a row set the median
        trial:   whether this is a trial step of a replica that sits out, whose earlier timings are stale
        """
        if self._timings and self._timings[-1].step == timing.step:
            timing, self._timings = merged(self._timings[-1], timing), self._timings[:-1]
        else:
            self._missed = self._missed + 1 if missed else 0
        window = 1 if trial else 2 if self._missed >= 2 else WINDOW
        self._timings = (*self._timings, timing)[-window:]
        median, old = self._median(), self.pace
        if old is None:
            if len(self._timings) >= min(window, FEWEST):
                self.pace = Pace(timing.step, median)
        elif (trial and old.step != timing.step) or self._differ(old.median, median):
            self.pace = Pace(timing.step, median, old.before if old.step == timing.step else old.median)

    def _median(self) -> Timing:
        middle = (len(self._timings) - 1) // 2
        compute = sorted(self._timings, key=lambda timing: timing.sample_s)[middle]
        return msgspec.structs.replace(compute, link=sorted(timing.link for timing in self._timings)[middle])

    def _differ(self, old: Timing, new: Timing) -> bool:
        if abs(new.seconds - old.sample_s * new.samples) > max(self._noise_s, COMPUTE_CHANGE * new.seconds):
            return True
        if abs(new.imbalance - old.imbalance) * new.seconds > max(self._noise_s, COARSE_CHANGE * new.seconds):
            return True
        return abs(new.link.seconds - old.link.seconds) > max(self._noise_s, COARSE_CHANGE * new.link.seconds)

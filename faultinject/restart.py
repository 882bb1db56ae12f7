"""Models how long each phase of a replica's restart takes.

The figures are from second-hand notes on arXiv 2602.00277.
"""

from itertools import pairwise
from random import Random
from typing import NamedTuple

from .causes import uniform
from .errors import ScheduleError

ALLOCATION_SECONDS = (20.0, 40.0)  # of a warm host
FIRST_STEP_SECONDS = (120.0, 240.0)
# Communicator init by number of ranks. The origin is ours: below 16K the time shrinks in proportion.
INIT_SECONDS = ((0, 0.0), (16_384, 17.0), (22_528, 30.0), (65_536, 100.0), (98_304, 200.0))
INIT_FLOOR_SECONDS = 1.0  # rendezvous and connections of even two processes


class RestartTime(NamedTuple):
    """Holds the durations of the consecutive phases of a replica's restart, without its catch-up.

    With a warm-up (design 3.5), the replica spends ``first_step`` before it joins, so its peers do not wait.
    Without a warm-up, all replicas wait that long for the restarted replica's first step.
    """

    allocation: float
    communicator_init: float
    first_step: float

    @property
    def seconds(self) -> float:
        """The duration of the whole restart: the sum of its phases."""
        return self.allocation + self.communicator_init + self.first_step


def communicator_init_seconds(ranks: int) -> float:
    """Estimate how long ``ranks`` take to set up their communicators, linearly from published figures."""
    if ranks < 1:
        raise ScheduleError(f"ranks: {ranks} does not fit; give an integer, 1 or more")
    between = list(pairwise(INIT_SECONDS))
    low, high = next((pair for pair in between if ranks <= pair[1][0]), between[-1])
    slope = (high[1] - low[1]) / (high[0] - low[0])
    return round(max(INIT_FLOOR_SECONDS, low[1] + slope * (ranks - low[0])), 3)


def draw_restart(
    ranks_per_replica: int, *, seed: int, replica: int, life: int, seconds: float | None = None
) -> RestartTime:
    """Draw the duration of a replica's ``life``-th restart. Equal arguments give equal results.

    seconds: the total duration, if it is known; the drawn phases are then scaled to it
    Only communicator init grows with the replica's size. All processes do the allocation and the first step
    in parallel, and the published ranges for these already cover whole jobs. Raises ScheduleError if
    ``ranks_per_replica`` is below 1.
    """
    rng = Random(f"faultinject/restart/{seed}/{replica}/{life}")
    drawn = RestartTime(
        allocation=uniform(rng, *ALLOCATION_SECONDS),
        communicator_init=communicator_init_seconds(ranks_per_replica),
        first_step=uniform(rng, *FIRST_STEP_SECONDS),
    )
    if seconds is None:
        return drawn
    factor = seconds / drawn.seconds
    return RestartTime(*(round(part * factor, 3) for part in drawn))

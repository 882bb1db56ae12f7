"""The states of a ring's wait for its neighbours, and which replica it accuses (design 3.4).

    state      leaves to   when
    --------  ----------  ---------------------------------------------------------------------
    ON_TIME   LATE        no progress for ``chunk_timeout``, and it is a neighbour that is waited for: Probe
              FAILED      a neighbour is lost, or its retries are used up
    LATE      ON_TIME     progress
              FAILED      no progress for another ``chunk_timeout``; or as above
    FAILED    -           the report is made once; the flow itself goes on, a later yes overwrites a no

A rank whose own bucket is not ready makes no accusation. A probed neighbour answers with the culprit: itself
if it is the slow one, otherwise the replica that it waits for. It then probes in that direction and relays
the answer, so the hung replica's id travels along the chain of waiting ranks. A rank that gets no answer
accuses the silent neighbour.
"""

import enum
from typing import Final

# Timers are sums of floats: one that fires this much early (seconds) is on time.
EARLY: Final = 1e-6


class WaitState(enum.IntEnum):
    ON_TIME = enum.auto()
    LATE = enum.auto()
    FAILED = enum.auto()


class WaitEvent(enum.IntEnum):
    OVERDUE = enum.auto()
    PROGRESS = enum.auto()
    FAULT = enum.auto()


WAIT_MOVES: Final = {
    (WaitState.ON_TIME, WaitEvent.OVERDUE): WaitState.LATE,
    (WaitState.ON_TIME, WaitEvent.FAULT): WaitState.FAILED,
    (WaitState.LATE, WaitEvent.PROGRESS): WaitState.ON_TIME,
    (WaitState.LATE, WaitEvent.OVERDUE): WaitState.FAILED,
    (WaitState.LATE, WaitEvent.FAULT): WaitState.FAILED,
}


class Side(enum.Enum):
    """Whom a rank is waiting for: itself, or its left or right neighbour."""

    SELF = enum.auto()
    LEFT = enum.auto()
    RIGHT = enum.auto()

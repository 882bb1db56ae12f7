"""Translates the times of one process to the store's clock.

Each entry gets the earliest time that its causes allow, given the durations that its process measured and
clock rates within ``DRIFT`` of each other. In a correct run that is never later than its true time, so it
also precedes its effects. If it does not, no offset between the clocks makes the run correct.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final, NamedTuple

from conformance.checker import Entry

from .causes import Causes, with_own_order
from .reboots import Life

DRIFT: Final = 0.1  # far more than oscillators differ, since time daemons also slew the monotonic clock
TICK_S: Final = 1e-6  # between a cause and its effect


class Conflict(NamedTuple):
    """Two entries of a process that no clock offset can place: ``early`` precedes its cause or ``late``
    follows its effect, by ``seconds`` in total."""

    seconds: float
    early: Entry
    late: Entry


def earliest_times(
    life: Life, journal: Sequence[Entry], causes: Causes
) -> tuple[list[float], Conflict | None]:
    """Return the earliest possible time of each entry on the store's clock, and the largest conflict, if any.

    The times are minus infinity for a life that has no cause in the store's log.
    """
    lower, upper = causes.bounds(life, journal)
    times = [time + TICK_S for time in lower]
    decisive = list(journal)  # the entry whose cause determines each time
    for i in range(1, len(times)):
        time = times[i - 1] + max(0.0, journal[i][1] - journal[i - 1][1]) * (1 - DRIFT)
        if time > times[i]:
            times[i] = time
            decisive[i] = decisive[i - 1]
    for i in reversed(range(len(times) - 1)):
        time = times[i + 1] - max(0.0, journal[i + 1][1] - journal[i][1]) * (1 + DRIFT)
        if time > times[i]:
            times[i] = time
            decisive[i] = decisive[i + 1]
    seconds, worst = max((times[i] - upper[i], i) for i in range(len(times)))
    return times, Conflict(seconds, decisive[worst], journal[worst]) if seconds > 0 else None


def causal_times(life: Life, journal: Sequence[Entry], causes: Causes) -> list[float]:
    """Return times that put each entry directly after its last cause. This is used when the store's log has
    no steady clock."""
    lower, _ = with_own_order(*causes.bounds(life, journal))
    return [max(time, causes.registered.get(life, -inf)) + TICK_S for time in lower]


def fits(life: Life, journal: Sequence[Entry], causes: Causes, tolerance_s: float) -> bool:
    """Return whether the times in ``journal``, as they were written, could be times of the store's clock."""
    bounded = zip(journal, *causes.bounds(life, journal), strict=True)
    return all(lower - tolerance_s <= entry[1] <= upper + tolerance_s for entry, lower, upper in bounded)

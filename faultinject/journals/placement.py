"""Translates the times in one process's event log to the store's clock.

Each entry must follow certain events in the store's log (its causes), and precede others. The entry gets the
earliest time that is after its causes and agrees with the durations that its process measured. These
durations may be off by the fraction ``DRIFT``, since clocks drift.

In a correct run, the assigned time is never later than the true time. So if an entry still lands after an
event that it must precede, no offset between the clocks can explain that, and the run is wrong.
"""

from collections.abc import Iterator
from math import inf
from typing import Final, NamedTuple

from faultinject.checker import Entry

from .causes import Causes
from .reboots import Life
from .scratch import Log, Scratch, set_times

DRIFT: Final = 0.1  # far more than oscillators differ, since time daemons also slew the monotonic clock
TICK_S: Final = 1e-6  # between a cause and its effect
NAMING_FIELDS: Final = 6  # of an entry: its kind, time, rank and round


class Conflict(NamedTuple):
    """Names two log entries of one process whose times contradict the store's log, whatever the clock offset.

    Either ``early`` comes before an event that it must follow, or ``late`` comes after an event that it must
    precede. The two errors add up to ``seconds``.
    """

    seconds: float
    early: Entry
    late: Entry


def place(scratch: Scratch, life: Life, journal: Log, causes: Causes, default_s: float) -> Conflict | None:
    """Set each entry of one process's log to its earliest possible time on the store's clock, and return the
    largest violation of causal order.

    ``default_s`` is the time used if no event in the store's log must precede the entries.
    """
    worst: Conflict | None = None

    def backward(steps: Iterator[Entry]) -> Iterator[Entry]:
        nonlocal worst
        later: Entry = [None, -inf, [None, 0.0]]
        for decisive, time, entry, upper in steps:
            carried = later[1] - max(0.0, later[2][1] - entry[1]) * (1 + DRIFT)
            later = [later[0], carried, entry] if carried > time else [decisive, time, entry]
            if later[1] - upper > (worst.seconds if worst else 0.0):
                worst = Conflict(later[1] - upper, later[0], entry)
            yield [None, later[1]]

    times = scratch.spool(backward(reversed(scratch.spool(_forward(life, journal, causes)))))
    set_times(journal, (default_s if time == -inf else time for _, time in reversed(times)))
    return worst


def _forward(life: Life, journal: Log, causes: Causes) -> Iterator[Entry]:
    """Yield [decisive, earliest, entry, latest] for each entry of one process's log. ``earliest`` and
    ``latest`` bound the entry's time on the store's clock. Lower bounds carry forward to later entries, and
    ``decisive`` is the entry whose bound determines ``earliest``."""
    earlier: Entry = [None, -inf, [None, 0.0]]
    for whole, lower, upper in causes.bounds(life, journal):
        entry = whole[:NAMING_FIELDS]
        carried = earlier[1] + max(0.0, entry[1] - earlier[2][1]) * (1 - DRIFT)
        own = lower + TICK_S
        earlier = [earlier[0], carried, entry, upper] if carried > own else [entry, own, entry, upper]
        yield earlier


def causal_times(life: Life, journal: Log, causes: Causes, default_s: float) -> Iterator[float]:
    """Yield a time for each log entry: just after the last event in the store that must precede this entry or
    an earlier one. This is used when the store's log has no monotonic clock."""
    time = causes.registered.get(life, -inf)
    for _, lower, _ in causes.bounds(life, journal):
        time = max(time, lower)
        yield default_s if time == -inf else time + TICK_S


def fits(life: Life, journal: Log, causes: Causes, tolerance_s: float) -> bool:
    """Return whether the times in ``journal``, as they were written, could be times of the store's clock."""
    bounded = causes.bounds(life, journal)
    return all(lower - tolerance_s <= entry[1] <= upper + tolerance_s for entry, lower, upper in bounded)

"""Lengthens the timeouts of a job whose steps are long (docs/settings.md).

A leader publishes the duration of its steps in its record, but only if they are long, so most jobs write
nothing. A restarted replica goes by the records of the others.

No limit here ever falls when a setting is raised.
"""

import math
from collections.abc import Iterable
from statistics import median_low
from typing import Final, NamedTuple

from .config import Timeouts
from .record import Record

DEFAULT: Final = Timeouts()
ROUND_STEPS: Final = 3  # a round may take so many usual steps
TIMED_STEPS: Final = 5
SHORT_S: Final = 15.0  # the default timeouts suit steps up to this
CHANGE: Final = 0.2  # a smaller relative change is not published
UNTIMED_S: Final = 200.0  # is assumed until a step is timed, since the first may compile


class StepTimes(NamedTuple):
    """Holds the ``last`` durations of a replica's steps, and the value of ``Record.step_s``."""

    last: tuple[float, ...] = ()
    published_s: float | None = 0.0

    def add(self, seconds: float) -> StepTimes:
        last = (*self.last, seconds)[-TIMED_STEPS:]
        usual_s = median_low(last)
        if usual_s <= SHORT_S:
            return StepTimes(last, 0.0)
        is_news = len(last) > 1 and abs(usual_s - (self.published_s or 0.0)) > CHANGE * usual_s
        return StepTimes(last, usual_s if is_news else self.published_s)


def usual_step_s(records: Iterable[Record]) -> float | None:
    """Return the seconds of the job's steps: 0 if they are short, and None if they are yet to be timed. One
    slow replica does not raise them."""
    published = [record.step_s for record in records if record.ready]
    known = [seconds for seconds in published if seconds is not None]
    if known:
        return median_low(known)
    return None if published else 0.0


def round_limit_s(round_s: float, step_s: float | None) -> float:
    """Return how long a round may take if ``timeouts.round`` is ``round_s``."""
    return _grown_s(round_s, DEFAULT.round, step_s)


def close_limit_s(close_s: float, step_s: float | None) -> float:
    """Return how long a round may stay open if ``timeouts.close`` is ``close_s``. It exceeds the round's."""
    return _grown_s(close_s, DEFAULT.close, step_s)


def _grown_s(given_s: float, default_s: float, step_s: float | None) -> float:
    """A raised setting gives at least what the default would, and a lowered one its share of that."""
    if step_s is None:
        step_s = UNTIMED_S if given_s >= DEFAULT.round else 0.0
    return max(given_s, min(given_s, default_s) * ROUND_STEPS * step_s / DEFAULT.round)


def longest_step_s(timeouts: Timeouts, times: StepTimes) -> float:
    """Return the seconds that a peer gets for each further step's worth of work. A ``timeouts.chunk`` that
    the user has raised is not shortened by the measured ``times``."""
    if timeouts.chunk > DEFAULT.chunk:
        return 2 * timeouts.chunk
    return min(2 * timeouts.chunk, max(times.last, default=math.inf))


def lateness_s(timeouts: Timeouts, step_s: float | None, is_ahead: bool) -> float:
    """Return the seconds by which a peer may be late, on top of twice ``timeouts.chunk``. A
    replica that reuses gradients or sends zeros ``is_ahead`` by up to a whole step."""
    if timeouts.chunk < DEFAULT.chunk or step_s is None:
        return 0.0
    return (1 + CHANGE) * step_s if is_ahead else max(0.0, step_s / 2 - 2 * timeouts.chunk)

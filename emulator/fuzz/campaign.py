"""Runs fuzzing cases in one or several processes, and yields their results in order of case number."""

import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import cache
from itertools import chain, count

from emulator.virtual.pool import LOCAL, in_order
from faultinject.fuzz import draw_case

from .run import MOST_SECONDS, Verdict, judge, many

BATCH = 8  # cases in one task: less than a second


def verdicts(
    seed: int, jobs: int, schedules: int | None, seconds: float | None, engine: str = LOCAL
) -> Iterator[Verdict]:
    """Run fuzzing cases and yield their results in order, up to ``schedules`` cases or for ``seconds``.

    A seed gives the same verdicts with any ``jobs`` and ``engine``. Raises PoolError.
    """
    numbers = batches(schedules, seconds)
    if engine == LOCAL and jobs == 1:
        with many() as ran:
            yield from judged(seed, chain.from_iterable(numbers), ran)
    else:
        yield from in_order(_batch, seed, numbers, jobs, engine)


def batches(schedules: int | None, seconds: float | None, size: int = BATCH) -> Iterator[range]:
    end = math.inf if seconds is None else time.monotonic() + seconds
    for first in count(0, size):
        beyond = first + size if schedules is None else min(first + size, schedules)
        if first >= beyond or time.monotonic() >= end:
            return
        yield range(first, beyond)


def _batch(seed: int, numbers: range) -> list[Verdict]:
    return list(judged(seed, numbers, _for_life()))


def judged(
    seed: int, numbers: Iterable[int], ran: Callable[[], None], seconds: float = MOST_SECONDS
) -> Iterator[Verdict]:
    """Run the cases ``numbers`` in this process and yield their verdicts, calling ``ran`` after each."""
    for number in numbers:
        yield judge(draw_case(seed, number), seconds)
        ran()


@cache
def _for_life() -> Callable[[], None]:
    """Tune this worker's garbage collector for short runs. Returns a function to call after each case."""
    collect: Callable[[], None] = _life.enter_context(many())
    return collect


_life = ExitStack()

"""Runs the cases of a campaign, in this process or in several, and hands out verdicts in order of number."""

from __future__ import annotations

import multiprocessing
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from contextlib import ExitStack
from functools import cache
from itertools import count

from emulator.results.child_processes import obey_the_parent
from faultinject.fuzz import draw_case
from fthsdp.validate.ray_engine import in_cluster

from .run import MOST_SECONDS, Verdict, judge, many

BATCH = 8  # cases in one task: less than a second
AHEAD = 3  # batches that wait for each process, so that none is idle while the first is slow
LOCAL, RAY = ENGINES = ("local", "ray")


class Broken(Exception):
    """A worker process died. The message is one line."""


def verdicts(
    seed: int, jobs: int, schedules: int | None, seconds: float | None, engine: str = LOCAL
) -> Iterator[Verdict]:
    """Verdicts of cases 0, 1, 2 and so on: ``schedules`` of them, or as many as end within ``seconds``.

    The same for a seed whatever ``jobs`` and ``engine`` are. Raises Broken when a process dies, NoRay.
    """
    numbers = _batches(schedules, None if seconds is None else time.monotonic() + seconds)
    if engine == RAY:
        return in_cluster(_batch, seed, jobs, AHEAD, numbers)
    return _here(seed, numbers) if jobs == 1 else _in_processes(seed, jobs, numbers)


def _batches(schedules: int | None, end: float | None) -> Iterator[range]:
    for first in count(0, BATCH):
        beyond = first + BATCH if schedules is None else min(first + BATCH, schedules)
        if first >= beyond or (end is not None and time.monotonic() >= end):
            return
        yield range(first, beyond)


def _here(seed: int, batches: Iterator[range]) -> Iterator[Verdict]:
    with many() as ran:
        for numbers in batches:
            yield from judged(seed, numbers, ran)


def _in_processes(seed: int, jobs: int, batches: Iterator[range]) -> Iterator[Verdict]:
    """Uses spawn, because the fork of a process with threads may hang."""
    pool = ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn"), obey_the_parent)
    waiting: deque[Future[list[Verdict]]] = deque()
    try:
        for numbers in batches:
            waiting.append(pool.submit(_batch, seed, numbers))
            if len(waiting) >= AHEAD * jobs:
                yield from waiting.popleft().result()
        while waiting:
            yield from waiting.popleft().result()
    except BrokenProcessPool:
        raise Broken("a process of the campaign died (out of memory?); lower --jobs") from None
    finally:
        pool.shutdown(wait=True, cancel_futures=True)


def _batch(seed: int, numbers: range) -> list[Verdict]:
    return list(judged(seed, numbers, _for_life()))


def judged(
    seed: int, numbers: Iterable[int], ran: Callable[[], None], seconds: float = MOST_SECONDS
) -> Iterator[Verdict]:
    """Verdicts of the cases ``numbers``, in this process. ``ran``: what ``many`` yields."""
    for number in numbers:
        yield judge(draw_case(seed, number), seconds)
        ran()


@cache
def _for_life() -> Callable[[], None]:
    """Enter ``many`` for the rest of this worker process's lifetime."""
    collect: Callable[[], None] = _life.enter_context(many())
    return collect


_life = ExitStack()

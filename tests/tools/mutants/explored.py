"""Explores the event orders of a few small jobs with a mutant that fuzzing did not catch."""

from collections.abc import Iterator
from typing import Any

from tests.tools.explore import Bounds, explore, walk
from tests.tools.explore.starts import NoWay

SEED = 2


def small_jobs(states: int) -> Iterator[tuple[Bounds, bool]]:
    """Yield the bounds of each small job to explore, cheapest first, and whether to use random walks instead
    of exhaustive search. Each job is limited to ``states`` states."""

    def job(rounds: int, **bounds: Any) -> Bounds:
        none = {"crashes": 0, "lost_answers": 0, "timers": 0}
        return Bounds(**{**none, **bounds}, rounds=rounds, max_states=states)

    yield job(1, start="succeeded"), False
    yield job(1, start="abandoned"), False
    yield job(4, start="restoring", blind=2), True
    yield job(1, crashes=1, start="lagging"), False
    yield job(1, crashes=1, batch="constant"), False
    yield job(2, crashes=1, start="cut"), True
    yield job(1, timers=1), False
    yield job(0, crashes=1, lost_answers=1), False
    yield job(1, crashes=1, start="returning"), False
    yield job(1, crashes=1, start="returning", mode="zeros"), False
    yield job(1, crashes=1, restarts=1, lapses=1), False
    yield job(0, crashes=1, timers=1, replicas=3), False
    yield job(1, losses=1), True
    yield job(1, losses=1, crashes=1, restarts=1), True
    yield job(1, losses=1, older=2), True
    yield job(1, zombies=1), True
    yield job(4, partitions=1, crashes=1, restarts=1, start="returning", replicas=3), True
    on_gpus = {"sums": "ftar", "mode": "zeros", "served_rounds": 1}
    yield job(0, partitions=1, **on_gpus), False
    yield job(1, crashes=1, **on_gpus), False
    yield job(1, crashes=1, timers=1, **on_gpus), True
    yield job(3, crashes=1, partitions=1, start="returning", replicas=3, **on_gpus), True
    # A rank that is alone seals its ring with its own no, so what follows a withdrawal shows only with two.
    yield job(1, closes=1, buckets=2, ranks=2), True


def caught_by_exploring(most: int, only: int | None = None) -> tuple[int, str, int]:
    """Explore all small jobs, or that of number ``only``, with at most ``most`` states each.

    Returns the number of states visited, the violation found or "", and the number of the last job. A job
    that raises, or fails to reach its start state, also catches the mutant.
    """
    states = 0
    for number, (bounds, walks) in enumerate(small_jobs(most)):
        if only not in (None, number):
            continue
        try:
            report = walk(bounds, most, SEED) if walks else explore(bounds)
        except NoWay:
            return states + 1, "the job does not come to where the exploration starts", number
        except Exception as error:
            return states + 1, f"{type(error).__name__}: {error}", number
        states += report.states
        if report.violation is not None:
            return states, report.violation.invariant, number
    return states, "", 0

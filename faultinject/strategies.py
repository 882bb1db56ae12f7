"""Hypothesis strategies for property tests: faults and short schedules that are valid for a job.

Targets and lengths are drawn by the fuzzer's ``draw_fields``, from choices that Hypothesis makes and shrinks.
Importing this file needs hypothesis; importing the package does not.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from random import Random
from typing import Any

from hypothesis import strategies as st

from .budget import fits_budget
from .decode import refuse_unknown
from .errors import ScheduleError
from .fuzz.draw import draw_fields
from .points import POINTS
from .run_faults import DRAWN_KINDS, draw_faults, families_for
from .schedule import Schedule
from .shape import JobShape
from .vocabulary import KINDS, AnyFault, Phase


def schedules(
    shape: JobShape,
    *,
    max_faults: int = 4,
    kinds: Iterable[str] | None = None,
    recoverable: bool = True,
    horizon_seconds: int = 3600,
    max_step: int = 20,
) -> st.SearchStrategy[Schedule]:
    """Return a strategy for schedules that are valid for ``shape``, with at most ``max_faults`` faults.

    The faults are of the given ``kinds``, by default all. With ``recoverable``, a fault is left out if it and
    the earlier faults would take down too many replicas at once (``budget.py``). Raises ScheduleError for an
    unknown kind.
    """
    one = faults(shape, kinds=kinds, horizon_seconds=horizon_seconds, max_step=max_step)
    keep = partial(_affordable, shape=shape) if recoverable else tuple
    return st.lists(one, max_size=max_faults).map(lambda drawn: Schedule(job=shape, faults=keep(drawn)))


def run_schedules(
    shape: JobShape, *, max_faults: int = 3, kinds: Iterable[str] = DRAWN_KINDS, max_step: int = 5
) -> st.SearchStrategy[Schedule]:
    """Return a strategy for the fixtures ``crashtest`` and ``dry_run``: 1 to ``max_faults`` faults that a
    real job must survive. They hit ranks, GPUs, nodes, the network, the disk, the store, the launcher or the
    whole job, in starts, steps, saves and recoveries. The script must train more than ``max_step`` steps.
    Raises ScheduleError for other ``kinds``."""
    names = list(kinds)
    refuse_unknown(names, DRAWN_KINDS, "kinds: ", "a kind of fault that is drawn for a real job")
    if not (families := families_for(shape, names)):
        raise ScheduleError(f"kinds: none of {names} can hit this job; name others, or give it more replicas")

    # Hypothesis's own numbers favour the first choice, so a test of twenty jobs would spend half of them on a
    # crash in step 0. It chooses a seed instead, and can reduce a schedule only by leaving faults out.
    def draw(r: Random, places: list[int]) -> Schedule:
        planned = [(r.choice(r.choice(families)), r.randint(0, max_step)) for _ in range(max_faults)]
        return Schedule(job=shape, faults=draw_faults(r, [planned[place] for place in places], shape))

    places = st.lists(st.integers(0, max_faults - 1), min_size=1, unique=True)
    return st.builds(draw, st.randoms(use_true_random=True), places)


def faults(
    shape: JobShape, *, kinds: Iterable[str] | None = None, horizon_seconds: int = 3600, max_step: int = 20
) -> st.SearchStrategy[AnyFault]:
    """One fault of one of these kinds (default: all), valid for ``shape``. Raises ScheduleError."""
    names = list(KINDS) if kinds is None else list(kinds)
    refuse_unknown(names, KINDS, "kinds: ", "a kind of fault")
    onsets = _onsets(horizon_seconds, max_step)
    return st.one_of([st.builds(partial(_fault, name, shape), onsets, st.randoms()) for name in names])


def _affordable(drawn: list[AnyFault], shape: JobShape) -> tuple[AnyFault, ...]:
    kept: tuple[AnyFault, ...] = ()
    for fault in drawn:
        if fits_budget((*kept, fault), shape):
            kept = (*kept, fault)
    return kept


def _fault(kind: str, shape: JobShape, onset: dict[str, Any], r: Random) -> AnyFault:
    return KINDS[kind](**onset, **draw_fields(r, kind, shape))


def _onsets(horizon_seconds: int, max_step: int) -> st.SearchStrategy[dict[str, Any]]:
    by_time = st.fixed_dictionaries({"at": st.integers(0, horizon_seconds).map(float)})
    by_phase = st.fixed_dictionaries({"step": st.integers(0, max_step), "phase": st.sampled_from(Phase)})
    by_point = st.fixed_dictionaries({"point": st.sampled_from(list(POINTS))})
    return st.one_of(by_phase, by_time, by_point)

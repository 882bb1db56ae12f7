"""Hypothesis strategies for property tests: faults and short schedules that are valid for a job.

Targets and lengths are drawn by the fuzzer's ``draw_fields``, from choices that Hypothesis makes and shrinks.
Importing this file needs hypothesis; importing the package does not.
"""

from collections.abc import Callable, Iterable
from functools import partial
from random import Random
from typing import Any, Final

from hypothesis import assume
from hypothesis import strategies as st
from hypothesis.control import current_build_context
from msgspec.structs import replace

from ._drawn import ASSUMED_STEPS, LONG_STEPS, Coverage, assumed_course, draw_schedule, scalable
from ._situations import Course
from .budget import fits_budget
from .decode import refuse_unknown
from .errors import ScheduleError
from .fuzz.draw import draw_fields
from .points import POINTS
from .run_faults import DRAWN_KINDS, families_for
from .schedule import Schedule
from .shape import JobShape
from .vocabulary import KINDS, AnyFault, Phase

WHOLE_ODDS: Final = 40  # to one, that a new example of ``run_schedules`` keeps all of its faults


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
    shape: JobShape, *, max_faults: int = 3, kinds: Iterable[str] = DRAWN_KINDS, max_step: int | None = None
) -> st.SearchStrategy[Schedule]:
    """Return a strategy for the fixtures ``crashtest`` and ``dry_run``: 1 to ``max_faults`` faults that a
    real job must survive. They hit ranks, GPUs, nodes, the network, the disk, the store, the launcher or the
    whole job, in starts, steps, saves and recoveries. A search first aims at each hard situation, such as two
    replicas that are lost in one step.

    Without ``max_step``, the faults lie in the first six steps, and the fixtures spread them over the whole
    script. A filter sees them before that, so give ``max_step`` if it must hold for the faults that run.
    Raises ScheduleError for other ``kinds``."""
    names = list(kinds)
    refuse_unknown(names, DRAWN_KINDS, "kinds: ", "a kind of fault that is drawn for a real job")
    if not families_for(shape, names):
        raise ScheduleError(f"kinds: none of {names} can hit this job; name others, or give it more replicas")
    if max_faults < 1:
        raise ScheduleError(f"max_faults: {max_faults} leaves no fault to draw; write 1 or more")
    if max_step is not None and max_step < 0:
        raise ScheduleError(f"max_step: {max_step} is before the first step; write 0 or more")
    assumed = assumed_course(shape, ASSUMED_STEPS if max_step is None else max_step + 1, max_step is not None)
    courses = [assumed, assumed_course(shape, LONG_STEPS)] if max_step is None else [assumed]
    search = _Search(partial(Coverage, courses, names, max_faults))

    # Hypothesis's own numbers favour the first choice, so a test of twenty jobs would spend half of them on a
    # crash in step 0. It chooses a seed instead, and can reduce a schedule only by keeping fewer faults.
    def build(seed: int, kept: int) -> Schedule:
        def draw(course: Course) -> tuple[AnyFault, ...]:
            return draw_schedule(seed, replace(course, shape=shape), names, max_faults)[:kept]

        drawn = draw(assumed)
        if coverage := search.coverage(is_simplest=seed == 0):
            assume(coverage.takes((seed, kept), draw))
        return Schedule(job=shape, faults=scalable(drawn, seed, draw) if max_step is None else drawn)

    return st.builds(build, st.integers(0, 2**64 - 1), st.integers(1, WHOLE_ODDS * max_faults))


class _Search:
    """Keeps a ``Coverage`` for Hypothesis's present search. Hypothesis has no public way to tell searches
    apart, or to ask whether an example was rejected."""

    def __init__(self, begin: Callable[[], Coverage]) -> None:
        self._begin = begin
        self._coverage: Coverage | None = None
        self._tree: object = None  # of the search's choices
        self._last: Any = None

    def coverage(self, is_simplest: bool) -> Coverage | None:
        """Return None for an example that must run: a stored one, which comes before the simplest, and all
        after a failure."""
        example = current_build_context().data
        tree = getattr(example.observer, "_root", None)
        if tree is not None and tree is not self._tree and is_simplest:
            self._tree, self._coverage, self._last = tree, self._begin(), example
        if tree is not self._tree or self._coverage is None:
            return None
        last, self._last = self._last, example
        if last.status.name == "INTERESTING":
            self._coverage = None
        elif last is not example:
            self._coverage.count(has_run=last.status.name == "VALID")
        return self._coverage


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

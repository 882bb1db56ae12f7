"""Draws the schedules of a property test with real jobs, so that a few of them reach much.

Twenty independent draws leave hard situations out, and repeat others. So a schedule depends only on its seed,
which Hypothesis can store and replay, and ``Coverage`` rejects the seeds that add nothing to a search.
"""

from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from random import Random
from typing import Any, Final

from msgspec.structs import replace

from ._aims import BEFORE_SUMS, RETURN_STEPS, Bounded, Faults, aim_at, aimed_at, step_between
from ._situations import Course, Situation
from .live.effects import NETWORK_KINDS, STORE_KINDS
from .run_faults import KILLS_THE_JOB, SAVE_POINTS, draw_fault, draw_faults, families_for
from .shape import JobShape
from .vocabulary import kind_of

AIMED_SHARE: Final = 0.7  # of the seeds; the others have independent faults
BESIDE_SHARE: Final = 0.4  # of the aims
BRIEF_S: Final = 1.0
ASSUMED_STEPS: Final = 6  # of a script whose length is unknown
LONG_STEPS: Final = 60
# Hypothesis fails a test that rejects 50 examples before it has run 11, and the test may reject some too.
EARLY_EXAMPLES: Final = 11
EARLY_REJECTIONS: Final = 25
MOST_REJECTIONS: Final = 400  # in a row, after which what is missing counts as out of reach


class Scalable(tuple[Any, ...]):
    """Holds faults that were drawn for an assumed script. ``scaled`` draws them anew for the real one.

    Whatever a test builds from them is a plain tuple, and so runs as it is. Equal faults of another ``seed``
    may be spread otherwise.
    """

    seed: int
    scaled: Callable[[Course], Faults]

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, (tuple(self),)


def scalable(faults: Iterable[Any], seed: int, scaled: Callable[[Course], Faults]) -> Scalable:
    made = Scalable(faults)
    made.seed, made.scaled = seed, scaled
    return made


def leaving_room(faults: Faults, course: Course) -> Faults:
    """Move those of ``faults`` earlier that a job would need further steps to recover from. A dry run demands
    a recovery, and not every script can go beyond its end."""

    def moved(fault: Any) -> Any:
        if kind_of(fault) in KILLS_THE_JOB and fault.point in (*BEFORE_SUMS, *SAVE_POINTS):
            return fault
        return replace(fault, step=min(fault.step, max(ASSUMED_STEPS - 1, course.steps - RETURN_STEPS)))

    return tuple(map(moved, faults))


def assumed_course(shape: JobShape, steps: int, is_bound: bool = False) -> Course:
    """Return the course of a script that saves every second step, as the manual advises."""
    return (Bounded if is_bound else Course)(shape, steps, (*range(2, steps, 2), steps))


def draw_schedule(seed: int, course: Course, kinds: Collection[str], max_faults: int) -> Faults:
    """Draw the faults of ``seed``: those of one aim, or else independent ones in any step."""
    r = Random(seed)
    if not seed or r.random() < AIMED_SHARE:  # every search begins with the seed 0
        aimed = aim_at(r.choice(list(Situation)) if seed else Situation.REPLICA_AWAY, course, r, kinds)
        if not (seed or isinstance(course, Bounded)):  # the later a recovery, the more state it can lose
            aimed = tuple(replace(one, step=max(one.step, course.steps - RETURN_STEPS)) for one in aimed)
        if 0 < len(aimed) <= max_faults:
            return (*aimed, *_beside(r, aimed[0].step, course.shape, kinds))[:max_faults]
    families = families_for(course.shape, list(kinds))
    count = r.randint(1, max_faults)
    steps = sorted(step_between(r, 0, course.steps - 1) for _ in range(count))
    return draw_faults(r, [(r.choice(r.choice(families)), step) for step in steps], course.shape)


def _beside(r: Random, step: int, shape: JobShape, kinds: Collection[str]) -> Faults:
    """Perhaps draw a brief fault of the network or the store, which the aims would otherwise crowd out."""
    families = families_for(shape, [kind for kind in kinds if kind in (*NETWORK_KINDS, *STORE_KINDS)])
    if not families or r.random() >= BESIDE_SHARE:
        return ()
    fault: Any = draw_fault(r, r.choice(r.choice(families)), step, shape)
    return (replace(fault, duration=min(fault.duration, BRIEF_S)) if hasattr(fault, "duration") else fault,)


class Coverage:
    """Decides which schedules one search runs: those that aim at a new situation or have a new kind of fault,
    until none is left. An aim counts only if it holds in each of the job's possible ``courses``."""

    def __init__(self, courses: Sequence[Course], kinds: Collection[str], max_faults: int) -> None:
        self._courses = courses
        course = courses[0]
        aims = {each: aim_at(each, course, Random(0), kinds) for each in Situation}
        self._situations = {each for each, faults in aims.items() if 0 < len(faults) <= max_faults}
        self._situations &= set().union(*(aimed_at(faults, course) for faults in aims.values()))
        self._kinds = {kind for family in families_for(course.shape, list(kinds)) for kind in family}
        self._taken: set[Hashable] = set()
        self._examples = self._rejections = 0
        self._took_last = False
        self._early_rejections = EARLY_REJECTIONS

    def takes(self, choices: Hashable, draw: Callable[[Course], Faults]) -> bool:
        """Return whether the faults that ``draw`` gives are to run. Hypothesis demands the same answer for
        the same ``choices``, which a test with further arguments meets several times."""
        aims = set.intersection(*(aimed_at(draw(course), course) for course in self._courses))
        kinds = set(map(kind_of, draw(self._courses[0])))
        if not self._taken or self._wants(aims, kinds):
            self._taken.add(choices)
            self._situations -= aims
            self._kinds -= kinds
        self._took_last = choices in self._taken
        return self._took_last

    def _wants(self, aims: set[Situation], kinds: set[str]) -> bool:
        is_early = self._examples < EARLY_EXAMPLES
        if aims & self._situations or not (self._situations or self._kinds):
            return True
        if Situation.LONG_OUTAGE in aims:  # a second one would only take time
            return False
        if is_early and self._rejections >= self._early_rejections:
            return True
        return not self._situations and not self._kinds.isdisjoint(kinds)

    def count(self, has_run: bool) -> None:
        """Count an example that has run, or that the strategy or the test has rejected."""
        self._examples += has_run
        self._rejections += not has_run
        if self._took_last and not has_run:  # the test rejects examples too, and may need all 50
            self._early_rejections = 0
        if self._rejections >= MOST_REJECTIONS:
            (self._situations or self._kinds).clear()
        if self._rejections >= MOST_REJECTIONS or (has_run and self._examples >= EARLY_EXAMPLES):
            self._rejections = 0

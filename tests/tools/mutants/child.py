"""Tests one mutant, in a new process that has not imported the protocol yet.

The *budget* is the fuzzing schedules that may be run. A *killing case* is the stored case that caught the
mutant before, and a *regression* is a stored schedule that needs one rule.
"""

import time
from typing import Any

import msgspec

from .bend import bend
from .killing_cases import KillingCase, killing_cases
from .table import bent_sources, mutants

MOST_SECONDS = 10.0  # for one case; a mutant that makes a job loop counts as caught


class Hunted(msgspec.Struct, frozen=True):
    """The result for one mutant.

    labels:           what failed; empty if nothing caught it
    schedules, states, regressions:  how many fuzzing cases, model checker states and regressions were
                      tried until the mutant was caught; 0 if none were
    failed, counted:  if counting was requested, ``failed`` out of ``counted`` fuzzing cases failed
    by_killing_case:        whether the stored case that caught the mutant before has caught it again
    killing case:          the fuzzing case, model-checked job or regression schedule that caught it
    """

    name: str
    schedules: int
    labels: tuple[str, ...] = ()
    states: int = 0
    regressions: int = 0
    failed: int = 0
    counted: int = 0
    by_killing_case: bool = False
    killing_case: KillingCase | None = None


def hunt(name: str, seed: int, schedules: int, states: int, counting: float = 0.0) -> Hunted:
    """Apply the mutant ``name``, and run tests until one catches it. Raises StaleMutant.

    The tests run in this order: fuzzing cases, the case that caught the mutant before, model checking, and
    regression schedules. Call this only once per process, because imported modules stay mutated.

    schedules:  the number of fuzzing cases
    states:     the most states to explore in each model-checked job; 0 skips model checking
    counting:   the seconds to spend on counting how many of the fuzzing cases catch the mutant
    """
    _apply(name)
    found = _hunt(name, seed, schedules)
    if not found.labels:
        found = _by_killing_case(found)
    if not found.labels and states:
        found = _explored(found, states)
    if not found.labels:
        found = _shown(found)
    return _counted(found, seed, schedules, counting) if counting else found


def confront(killing_case: KillingCase, states: int) -> Hunted:
    """Apply ``killing_case.mutant``, and rerun the stored case that caught it before. Call once per
    process."""
    _apply(killing_case.mutant)
    found = Hunted(killing_case.mutant, 0)
    if killing_case.job is not None:
        found = _explored(found, states, killing_case.job) if states else found
    else:
        found = _shown(found, killing_case.regression) if killing_case.regression else _by_killing_case(found)
    return msgspec.structs.replace(found, by_killing_case=bool(found.labels))


def _apply(name: str) -> None:
    (mutant,) = (each for each in mutants() if each.name == name)
    bend(bent_sources(mutant))


def _hunt(name: str, seed: int, schedules: int) -> Hunted:
    from emulator.fuzz.campaign import judged
    from emulator.fuzz.run import many
    from faultinject.fuzz import draw_case

    with many() as ran:
        for found in judged(seed, range(schedules), ran, MOST_SECONDS):
            if found.labels:
                case = msgspec.to_builtins(draw_case(seed, found.number))
                return Hunted(name, found.number + 1, found.labels, killing_case=KillingCase(name, case=case))
    return Hunted(name, schedules)


def labels_of(case: dict[str, Any]) -> tuple[str, ...]:
    """Run a stored fuzzing case on the protocol as this process has it, and return what fails."""
    from emulator.fuzz.run import judge
    from faultinject.fuzz import Case

    return judge(msgspec.convert(case, Case), MOST_SECONDS).labels


def _by_killing_case(outlived: Hunted) -> Hunted:
    case = killing_cases().get(outlived.name, KillingCase(outlived.name)).case
    labels = () if case is None else labels_of(case)
    return msgspec.structs.replace(outlived, labels=labels, by_killing_case=bool(labels))


def _counted(found: Hunted, seed: int, schedules: int, seconds: float) -> Hunted:
    """Return ``found`` with a count of the fuzzing cases that catch the mutant. To count them, run the cases
    that were not tried yet, for at most ``seconds``."""
    from emulator.fuzz.run import judge, many
    from faultinject.fuzz import draw_case

    failed = int(bool(found.labels) and not (found.by_killing_case or found.states or found.regressions))
    counted, until = schedules, time.monotonic() + seconds
    with many() as ran:
        for number in range(found.schedules, schedules):
            if time.monotonic() > until:
                counted = number
                break
            failed += bool(judge(draw_case(seed, number), MOST_SECONDS).labels)
            ran()
    return msgspec.structs.replace(found, failed=failed, counted=counted)


def _shown(outlived: Hunted, only: str = "") -> Hunted:
    from .regressions import caught_by_regressions

    regressions, wrong, name = caught_by_regressions(only)
    killing_case = KillingCase(outlived.name, regression=name) if wrong else None
    return msgspec.structs.replace(
        outlived, labels=(wrong,) * bool(wrong), regressions=regressions, killing_case=killing_case
    )


def _explored(outlived: Hunted, most: int, only: int | None = None) -> Hunted:
    from .explored import caught_by_exploring

    states, wrong, job = caught_by_exploring(most, only)
    killing_case = KillingCase(outlived.name, job=job) if wrong else None
    labels = (f"explored: {wrong}",) * bool(wrong)
    return msgspec.structs.replace(outlived, labels=labels, states=states, killing_case=killing_case)

"""Tests one mutant, in a new process that has not imported the protocol yet.

The *budget* is the fuzzing schedules that may be run. A *witness* is the stored case that caught the mutant
before, and an *exhibit* is a regression schedule of the museum.
"""

from __future__ import annotations

import time
from typing import Any

import msgspec

from .bend import bend
from .killing_cases import Witness, witnesses
from .table import bent_sources, mutants

MOST_SECONDS = 10.0  # for one case; a mutant that makes a job loop counts as caught


class Hunted(msgspec.Struct, frozen=True):
    """The result for one mutant.

    labels:           what failed; empty if nothing caught it
    schedules, states, exhibits:  how many fuzzing cases, model checker states and regression schedules were
                      tried until the mutant was caught; 0 if none were
    failed, counted:  if counting was requested, ``failed`` out of ``counted`` fuzzing cases failed
    witnessed:        whether the stored case that caught the mutant before has caught it again
    witness:          the fuzzing case, model-checked job or regression schedule that caught it
    """

    name: str
    schedules: int
    labels: tuple[str, ...] = ()
    states: int = 0
    exhibits: int = 0
    failed: int = 0
    counted: int = 0
    witnessed: bool = False
    witness: Witness | None = None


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
        found = _witnessed(found)
    if not found.labels and states:
        found = _explored(found, states)
    if not found.labels:
        found = _shown(found)
    return _counted(found, seed, schedules, counting) if counting else found


def confront(witness: Witness, states: int) -> Hunted:
    """Apply ``witness.mutant``, and rerun the stored case that caught it before. Call once per process."""
    _apply(witness.mutant)
    found = Hunted(witness.mutant, 0)
    if witness.job is not None:
        found = _explored(found, states, witness.job) if states else found
    else:
        found = _shown(found, witness.exhibit) if witness.exhibit else _witnessed(found)
    return msgspec.structs.replace(found, witnessed=bool(found.labels))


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
                return Hunted(name, found.number + 1, found.labels, witness=Witness(name, case=case))
    return Hunted(name, schedules)


def labels_of(case: dict[str, Any]) -> tuple[str, ...]:
    """Run a stored fuzzing case on the protocol as this process has it, and return what fails."""
    from emulator.fuzz.run import judge
    from faultinject.fuzz import Case

    return judge(msgspec.convert(case, Case), MOST_SECONDS).labels


def _witnessed(outlived: Hunted) -> Hunted:
    case = witnesses().get(outlived.name, Witness(outlived.name)).case
    labels = () if case is None else labels_of(case)
    return msgspec.structs.replace(outlived, labels=labels, witnessed=bool(labels))


def _counted(found: Hunted, seed: int, schedules: int, seconds: float) -> Hunted:
    """Return ``found`` with a count of the fuzzing cases that catch the mutant. To count them, run the cases
    that were not tried yet, for at most ``seconds``."""
    from emulator.fuzz.run import judge, many
    from faultinject.fuzz import draw_case

    failed = int(bool(found.labels) and not (found.witnessed or found.states or found.exhibits))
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
    from .exhibited import caught_by_exhibits

    exhibits, wrong, name = caught_by_exhibits(only)
    witness = Witness(outlived.name, exhibit=name) if wrong else None
    return msgspec.structs.replace(
        outlived, labels=(wrong,) * bool(wrong), exhibits=exhibits, witness=witness
    )


def _explored(outlived: Hunted, most: int, only: int | None = None) -> Hunted:
    from .explored import caught_by_exploring

    states, wrong, job = caught_by_exploring(most, only)
    witness = Witness(outlived.name, job=job) if wrong else None
    labels = (f"explored: {wrong}",) * bool(wrong)
    return msgspec.structs.replace(outlived, labels=labels, states=states, witness=witness)

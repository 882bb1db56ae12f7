"""Tests one mutant, in a new process that has not imported the protocol yet."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import msgspec

from .bend import bend
from .table import bent_sources, mutants
from .witnesses import witnesses

MOST_SECONDS = 10.0  # for one case; a mutant that makes a job loop counts as caught


class Hunted(msgspec.Struct, frozen=True):
    """The result for one mutant.

    labels:           what failed; empty if nothing caught it
    schedules, states, exhibits:  effort of each stage, up to the catch; 0: that stage did not run
    failed, counted:  ``failed`` of ``counted`` schedules failed, if they were counted
    differed:         schedules of the budget that the mutant affects; only those ran. None: not determined
    witnessed:        its stored witness caught it, after the drawn schedules had not
    case:             the drawn case that caught it, as plain data
    """

    name: str
    schedules: int
    labels: tuple[str, ...] = ()
    states: int = 0
    exhibits: int = 0
    failed: int = 0
    counted: int = 0
    differed: int | None = None
    witnessed: bool = False
    case: dict[str, Any] | None = None


def hunt(
    name: str,
    seed: int,
    schedules: int,
    states: int,
    counting: float = 0.0,
    worth: Sequence[int] | None = None,
) -> Hunted:
    """Apply mutant ``name``, and run the campaign's first cases until one fails. If none does, run its
    witness; then explore small jobs of at most ``states`` states each (0: none); then replay the museum.

    counting: seconds to spend counting the failing schedules of the whole budget
    worth:    numbers of the schedules that the mutant affects; None: unknown
    Raises StaleMutant. Call it once per process: imported modules stay mutated.
    """
    (mutant,) = (each for each in mutants() if each.name == name)
    bend(bent_sources(mutant))
    numbers = range(schedules) if worth is None else worth
    found = _hunt(name, seed, schedules, numbers)
    if not found.labels:
        found = _witnessed(found)
    if not found.labels and states:
        found = _explored(found, states)
    if not found.labels:
        found = _shown(found)
    found = msgspec.structs.replace(found, differed=None if worth is None else len(worth))
    return _counted(found, seed, schedules, numbers, counting) if counting else found


def _hunt(name: str, seed: int, schedules: int, numbers: Sequence[int]) -> Hunted:
    from faultinject.fuzz import draw_case

    from ..fuzz.campaign import judged
    from ..fuzz.run import many

    with many() as ran:
        for found in judged(seed, numbers, ran, MOST_SECONDS):
            if found.labels:
                case = msgspec.to_builtins(draw_case(seed, found.number))
                return Hunted(name, found.number + 1, found.labels, case=case)
    return Hunted(name, schedules)


def _witnessed(outlived: Hunted) -> Hunted:
    from faultinject.fuzz import Case

    from ..fuzz.run import judge

    case = witnesses().get(outlived.name)
    labels = () if case is None else judge(msgspec.convert(case, Case), MOST_SECONDS).labels
    return msgspec.structs.replace(outlived, labels=labels, witnessed=bool(labels))


def _counted(found: Hunted, seed: int, schedules: int, numbers: Sequence[int], seconds: float) -> Hunted:
    """Count the budget's failing schedules for at most ``seconds``, continuing after the first failure."""
    from faultinject.fuzz import draw_case

    from ..fuzz.run import judge, many

    failed = int(bool(found.labels) and not (found.witnessed or found.states or found.exhibits))
    counted, until = schedules, time.monotonic() + seconds
    with many() as ran:
        for number in numbers:
            if number < found.schedules:
                continue
            if time.monotonic() > until:
                counted = number
                break
            failed += bool(judge(draw_case(seed, number), MOST_SECONDS).labels)
            ran()
    return msgspec.structs.replace(found, failed=failed, counted=counted)


def _shown(outlived: Hunted) -> Hunted:
    from .exhibited import caught_by_exhibits

    exhibits, wrong = caught_by_exhibits()
    return msgspec.structs.replace(outlived, labels=(wrong,) if wrong else (), exhibits=exhibits)


def _explored(outlived: Hunted, most: int) -> Hunted:
    from .explored import caught_by_exploring

    states, wrong = caught_by_exploring(most)
    labels = (f"explored: {wrong}",) if wrong else ()
    return msgspec.structs.replace(outlived, labels=labels, states=states)

"""Runs schedules on the instrumented protocol to find which mutants affect each."""

from __future__ import annotations

import builtins
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from .bend import bend
from .differences import COMPARES, NOTES, probed_sources
from .table import Mutant


class Passed(msgspec.Struct, frozen=True):
    """Lists the ``mutants`` that would change the run of fuzzing case ``number``. ``labels`` lists the case's
    failures on unmutated code, and must be empty."""

    number: int
    mutants: frozenset[str]
    labels: tuple[str, ...]


def could_notice(chosen: Sequence[Mutant], seed: int, numbers: range) -> list[Passed]:
    """Run the schedules ``numbers``, and return which of the ``chosen`` mutants would affect each. Call it
    once per process: imported modules stay instrumented."""
    sources, always = probed_sources(chosen)
    met = _put_in_place()
    bend(sources)
    from faultinject.fuzz import draw_case

    from ..fuzz.run import judge, many

    passed = []
    with many() as ran:
        for number in numbers:
            met.clear()
            labels = judge(draw_case(seed, number)).labels
            passed.append(Passed(number, always | met, labels))
            ran()
    return passed


def _put_in_place() -> set[str]:
    """Define as builtins the two functions that the instrumented code calls. Returns the set to which they
    add the name of each mutant that would have made a difference."""
    met: set[str] = set()

    def compares(name: str, stands: Any, bent: Callable[[], Any]) -> Any:
        if name not in met and _differs(stands, bent):
            met.add(name)
        return stands

    vars(builtins)[NOTES] = met.add
    vars(builtins)[COMPARES] = compares
    return met


def _differs(stands: Any, bent: Callable[[], Any]) -> bool:
    """Whether the mutated expression ``bent()`` raises or differs from the original value ``stands``. If
    either value is a bool, only their truth values are compared."""
    try:
        other = bent()
        truth = isinstance(stands, bool) or isinstance(other, bool)
        return bool(stands) is not bool(other) if truth else bool(stands != other)
    except Exception:  # the mutant would raise there, which is a difference
        return True

"""The result of a crash test, and its text."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from .compare import Aspect, Finding

UNITS: Final = {Aspect.END: "case", Aspect.LOSS: "restart", Aspect.OPERATOR: "check"}  # the others: steps


@dataclass
class Failure:
    """A case that fails, after shrinking.

    case:    its faults in words
    output:  the file with all that the job printed
    replay:  a command that runs it again
    """

    case: str
    findings: list[Finding]
    output: Path
    replay: str

    def lines(self) -> Iterator[str]:
        yield f"FAILED: {self.case}"
        yield from (f"  {finding}" for finding in self.findings)
        yield f"  output: {self.output}"
        yield f"  replay: {self.replay}"


@dataclass
class Report:
    """What a crash test found. ``str`` gives the text that the command prints at the end.

    exercised:  for each aspect, the checks that were made after a fault and passed
    reference:  steps in which the job was found equal to the reference script
    """

    steps: int = 0
    cases: int = 0
    failed_cases: int = 0
    unstruck_cases: int = 0
    exercised: Counter[Aspect] = field(default_factory=Counter)
    failed: set[Aspect] = field(default_factory=set)
    failures: list[Failure] = field(default_factory=list)
    reference: int = 0
    notes: list[str] = field(default_factory=list)

    @property
    def is_vacuous(self) -> bool:
        """Whether cases were run, and none showed the job training after a recovery."""
        return self.cases > 0 and not any(n for aspect, n in self.exercised.items() if aspect not in UNITS)

    @property
    def ok(self) -> bool:
        return not self.failures and not self.is_vacuous

    def status(self, aspect: Aspect) -> str:
        """Return "FAILED", "held" or "not exercised"."""
        return "FAILED" if aspect in self.failed else "held" if self.exercised[aspect] else "not exercised"

    def add(self, other: Report) -> None:
        """Add the counts of another job's report."""
        self.cases += other.cases
        self.failed_cases += other.failed_cases
        self.unstruck_cases += other.unstruck_cases
        self.exercised += other.exercised
        self.failed |= other.failed
        self.reference += other.reference

    def table(self) -> Iterator[str]:
        for aspect in Aspect if self.cases else ():
            count = f" in {self.exercised[aspect]:,} {UNITS.get(aspect, 'step')}" + "s" * (
                self.exercised[aspect] > 1
            )
            yield f"{aspect:<22} {self.status(aspect)}{count if self.status(aspect) == 'held' else ''}"

    def __str__(self) -> str:
        lines = [line for failure in self.failures for line in (*failure.lines(), "")]
        return "\n".join([*lines, *self.table(), *self.notes, self._summary()])

    def _summary(self) -> str:
        unstruck = f"; in {self.unstruck_cases} a fault never struck" if self.unstruck_cases else ""
        if self.failed_cases:
            return f"{self.failed_cases} of {self.cases} cases failed{unstruck}"
        if self.failures:
            return "the job fails without any fault, so none was injected"
        if self.is_vacuous:
            return (
                f"nothing was tested: in none of {self.cases} cases did the job train on from a checkpoint"
                f"{unstruck}. Let it save well before the end of its {self.steps} steps"
            )
        return (
            f"{self.cases} of {self.cases} cases passed{unstruck}" if self.cases else "no fault was injected"
        )

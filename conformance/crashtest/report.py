"""The result of a crash test, and its text."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from .findings import NAMED, UNDISTURBED, Aspect, Finding

# The other aspects count steps.
UNITS: Final = {Aspect.END: "case", Aspect.EXPORTS: "case", Aspect.LOSS: "restart", Aspect.OPERATOR: "check"}


@dataclass
class FailedCase:
    """Describes a failing test case, after its faults were reduced to a smaller set that still fails.

    case:    its faults in words
    output:  the file with all that the job printed
    replay:  a command that runs it again
    alike:   the other cases in which the same things went wrong
    chart:   the lines that draw its replicas by steps
    doubt:   a line that says that the failure did not always come again, or ""
    """

    case: str
    findings: list[Finding]
    output: Path
    replay: str
    alike: list[str] = field(default_factory=list)
    chart: list[str] = field(default_factory=list)
    doubt: str = ""

    def lines(self) -> Iterator[str]:
        yield f"FAILED: {self.case}"
        yield from (f"  {finding}" for finding in self.findings)
        yield from (f"  {line}" for line in self.chart)
        yield from (f"  same failure: {case}" for case in self.alike)
        yield f"  the job's output: {self.output}"
        yield f"  replay: {self.replay}"
        if self.doubt:
            yield f"  {self.doubt}"


class Result(NamedTuple):
    """Holds the result of one test case. ``struck`` says whether all of its faults took effect."""

    case: str
    findings: list[Finding]
    allowed: list[Finding]
    struck: bool
    replay: str


@dataclass
class Report:
    """What a crash test found. ``str`` gives the text that the command prints at the end.

    unstruck_cases: the number of cases that neither failed nor passed, because a fault never took effect
    exercised:  for each aspect, the number of checks that were made after a fault and passed
    recovered:  the number of steps trained after a fault, summed over all cases
    unjudged:   the names of values in the state that were seen but could not be compared
    unjudged_exports: the names of exported weight files that could not be compared
    own_errors: the exceptions of the probes, each of which has left a case untested
    reference:  the number of steps in which the job equalled the reference script
    harmless:   the names of values that differ after a fault until they are overwritten, and change no update
    after_restart: the part of ``exercised`` in steps whose state a replica had restored or caught up to
    uncompared: the steps of ``recovered`` whose gradients were compared with no other run's, by the reason
    left_out:   what the job runs on GPUs, but the test has not run
    situations: for each hard situation that the job can meet, the number of cases that have met it
    """

    steps: int = 0
    cases: int = 0
    failed_cases: int = 0
    unstruck_cases: int = 0
    exercised: Counter[Aspect] = field(default_factory=Counter)
    failed: set[Aspect] = field(default_factory=set)
    failures: list[FailedCase] = field(default_factory=list)
    reference: int = 0
    notes: list[str] = field(default_factory=list)
    recovered: int = 0
    results: list[Result] = field(default_factory=list)
    allowed: list[Finding] = field(default_factory=list)
    unjudged: list[str] = field(default_factory=list)
    unjudged_exports: list[str] = field(default_factory=list)
    own_errors: list[str] = field(default_factory=list)
    harmless: set[str] = field(default_factory=set)
    on_cpu: bool | None = None  # whether a Trainer's model was there
    after_restart: Counter[Aspect] = field(default_factory=Counter)
    uncompared: Counter[str] = field(default_factory=Counter)
    left_out: set[str] = field(default_factory=set)
    situations: Counter[str] = field(default_factory=Counter)

    @property
    def is_vacuous(self) -> bool:
        """Whether the test proved nothing: cases ran, but none compared any training after a recovery."""
        compared = any(count for aspect, count in self.exercised.items() if aspect not in UNITS)
        return self.cases > 0 and not compared

    @property
    def ok(self) -> bool:
        return not (self.failures or self.is_vacuous or self.own_errors)

    def status(self, aspect: Aspect) -> str:
        """Return "FAILED", "allowed to differ", "not compared", "held" or "not exercised"."""
        if aspect in self.failed:
            return "FAILED"
        if any(finding.aspect is aspect for finding in self.allowed):
            return "allowed to differ"
        if aspect is Aspect.EXPORTS and self.unjudged_exports:
            return "not compared"
        return "held" if self.exercised[aspect] else "not exercised"

    def allow(self, findings: list[Finding]) -> None:
        """Keep the findings that ``--allow`` covers, without repeating any with the same aspect and names."""
        for finding in findings:
            if not any((each.aspect, each.names) == (finding.aspect, finding.names) for each in self.allowed):
                self.allowed.append(finding)

    def note_harmless(self, names: frozenset[str]) -> None:
        """Add a note for those of ``names`` that no earlier case has reported."""
        if new := sorted(names - self.harmless):
            self.notes.append(f"not restored, but overwritten before it changed an update: {_listed(new)}")
            self.harmless |= names

    def add(self, other: Report) -> None:
        """Add the counts of another job's report."""
        self.cases += other.cases
        self.failed_cases += other.failed_cases
        self.unstruck_cases += other.unstruck_cases
        self.exercised += other.exercised
        self.recovered += other.recovered
        self.after_restart += other.after_restart
        self.uncompared += other.uncompared
        self.left_out |= other.left_out
        self.situations.update(other.situations)  # unlike ``+=``, it keeps the zeros
        self.unjudged = sorted({*self.unjudged, *other.unjudged})
        self.own_errors += other.own_errors
        self.failed |= other.failed
        self.unjudged_exports = sorted({*self.unjudged_exports, *other.unjudged_exports})
        self.reference += other.reference

    def line(self, aspect: Aspect) -> str:
        """Return the verdict on one property, such as "FAILED" or "held (compared in 9 of 12 steps)"."""
        status = self.status(aspect)
        count = self.exercised[aspect]
        if status == "not compared":
            others = f"; the others were equal in {count:,} of {self.cases:,} cases" if count else ""
            return f"{status}: {_listed(self.unjudged_exports)}{others}"
        if status != "held":
            return status
        unit = UNITS.get(aspect, "step")
        # Restarts and orders count only where there is something to check, and then all are checked.
        total = max(count, {"step": self.recovered, "case": self.cases}.get(unit, 0))
        units = f"{unit}{'s' if total > 1 else ''}"
        if unit == "check":
            return f"held ({count:,} {units})"
        if unit != "step":
            return f"held (checked in {count:,} of {total:,} {units})"
        # Once a step differs, the later ones are no longer compared.
        held = "held up to the failure" if self.failed and count < total else "held"
        return f"{held} (compared in {count:,} of {total:,} {units})"

    def gaps(self) -> Iterator[str]:
        """Yield a line for each thing that the verdict does not cover."""
        for why, count in sorted(self.uncompared.items()):
            yield f"{count:,} of {self.recovered:,} steps were not compared with {UNDISTURBED}, because {why}"
        if unsummed := self._unsummed():
            why = "a rank was lost before it recorded its gradients, or they were all zero or not finite"
            yield f"the all-reduce of {unsummed:,} of {self.recovered:,} steps was not checked, because {why}"
        if self.unjudged:
            names = _listed(self.unjudged)
            yield f"not compared, because it cannot be read or differs without a fault: {names}"
        yield from (f"not tested: {part}" for part in sorted(self.left_out))

    def _unsummed(self) -> int:
        """Return the number of a Trainer's steps after a fault whose all-reduce was not checked."""
        is_due = self.on_cpu is not None and Aspect.SUMS not in self.failed
        return self.recovered - self.exercised[Aspect.SUMS] if is_due else 0

    def _unexercised(self) -> list[Aspect]:
        return [aspect for aspect in Aspect if self.cases and self.status(aspect) == "not exercised"]

    def not_tested(self) -> list[str]:
        """Return one line that names all that the verdict does not cover, or none. ``gaps`` says why."""
        parts = []
        if self.uncompared:
            ((why, count), *others) = self.uncompared.most_common()
            steps = f"{self.uncompared.total():,} of {self.recovered:,} steps against {UNDISTURBED}"
            parts.append(f"{steps}, {f'{count:,} of them ' if others else ''}because {why}")
        unexercised = self._unexercised()
        if (unsummed := self._unsummed()) and Aspect.SUMS not in unexercised:
            parts.append(f"the all-reduce in {unsummed:,} of {self.recovered:,} steps")
        if self.unjudged:
            parts.append(f"values that cannot be read, or vary without a fault: {_listed(self.unjudged)}")
        parts += [*(aspect.label for aspect in unexercised), *sorted(self.left_out)]
        return [f"Not tested: {'; '.join(parts)}"] if parts else []

    def table(self) -> Iterator[str]:
        """Yield a line for each property that was exercised."""
        shown = [aspect for aspect in Aspect if self.cases and aspect not in self._unexercised()]
        return (f"  {aspect.label:<25} {self.line(aspect)}" for aspect in shown)

    def outcome(self) -> str:
        """Return the verdict on the whole test in one line."""
        if self.failures or self.failed_cases:
            return "FAILED"
        if not self.ok:
            return "NO VERDICT: the test has neither passed nor failed"
        if not self.cases:
            return "PASSED without faults"
        faults = "every fault that took effect" if self.unstruck_cases else "every injected fault"
        but = ", apart from the allowed differences" if self.allowed else ""
        return f"PASSED: the job recovered from {faults}{but}"

    def __str__(self) -> str:
        lines = [line for failure in self.failures for line in (*failure.lines(), "")] or [self.outcome()]
        lines += [*self.table(), *(f"allowed: {finding}" for finding in self.allowed)]
        return "\n".join([*lines, *self.notes, self.summary(), *self.not_tested()])

    def summary(self) -> str:
        """Return the line that counts the cases."""
        unstruck = f"; in {self.unstruck_cases} a fault never took effect" if self.unstruck_cases else ""
        if self.failed_cases:
            return f"{self.failed_cases} of {self.cases} cases failed{unstruck}"
        if self.failures:
            return "the job fails even without faults, so none was injected"
        if self.own_errors:
            return f"{len(self.own_errors)} of {self.cases} cases were {self.own_errors[0]}"
        if self.is_vacuous:
            return (
                f"nothing was tested: in none of {self.cases} cases did the job train on from a checkpoint"
                f"{unstruck}. Let it save well before the end of its {self.steps} steps"
            )
        if not self.cases:
            return "no fault was injected"
        return f"{self.cases - self.unstruck_cases} of {self.cases} cases passed{unstruck}"


def _listed(names: list[str]) -> str:
    return ", ".join(names[:NAMED]) + (f", and {len(names) - NAMED} more" if names[NAMED:] else "")

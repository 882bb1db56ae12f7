"""Checks states that must be equal to the bit: those of two replicas, and a restored one and its source.

Neither check needs the undisturbed run, so both also apply to an elastic job, whose steps vary between runs.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from .findings import PARTS, Aspect, Difference, Finding, Held, Leeway, describe, has_equal_bits, unmatched
from .history import Step, View
from .records import Ended, Record

SUBJECTS: Final = {"weights": "parameter ", "gradients": "the gradient of "}


def unequal_bits(part: str, mine: View, theirs: View, other: str, leeway: Leeway) -> list[Difference]:
    """Return the bitwise differences between two states in the category ``part``, such as weights. Messages
    refer to ``theirs`` as ``other``."""
    own = mine.tensors(part)
    wanted = theirs.tensors(part)
    if part == "objects":
        steady = {name: whole for name, whole in wanted.items() if not leeway.skips(name)}
        wrong = [name for name, _ in unmatched(steady, own, lambda _, *both: has_equal_bits(*both))]
    else:
        wrong = [name for name in wanted | own if not has_equal_bits(own.get(name), wanted.get(name))]
    if part == "buffers" and mine.first.elastic:  # only a Trainer promises that replicas share their buffers
        wrong = [name for name in wrong if not leeway.skips(name)]
    subject = SUBJECTS.get(part, "")
    return [describe(name, own.get(name), wanted.get(name), other, subject + name) for name in wrong]


def replicas_differ(step: Step, leeway: Leeway) -> list[Finding]:
    """Compare the replicas' states in ``step`` with the first replica's. Report the first that differs."""
    first, *others = [view for view in step.views.values() if view.is_complete] or [step.view]
    # Each replica draws its own random numbers, and an optimizer creates its state in the first step.
    parts = [part for part in PARTS if part != "generators" and (step.number or part != "optimizer")]
    for view in others:
        other = f"replica {first.first.replica}"
        found = [each for part in parts for each in unequal_bits(part, view, first, other, leeway)]
        theirs = first.rates
        rates = {
            key: f"{key} of {name} is {value:.7g}, and {theirs[name][key]:.7g} in {other}"
            for name, group in reversed(view.rates.items())
            for key, value in group.items()
            if value != theirs.get(name, {}).get(key, value)
        }
        found += [Difference(key, text, is_value=True) for key, text in rates.items()]
        if found:
            return leeway.findings(Aspect.REPLICAS, step.number, f"at replica {view.first.replica}, ", found)
    return []


def overwritten_values(steps: Sequence[Step], expected: Sequence[Step], leeway: Leeway) -> set[str]:
    """Return the names of the values in the script's objects that differ from the ``expected`` ones in some
    step of a process, and are equal again in its last step."""
    by_start: dict[str, list[set[str]]] = defaultdict(list)
    for step in steps:
        for start, view in step.views.items():
            if view.is_complete and step.number < len(expected):
                differences = unequal_bits("objects", view, expected[step.number].view, "", leeway)
                by_start[start].append({each.name for each in differences})
    return {name for by_step in by_start.values() for names in by_step for name in names - by_step[-1]}


class Restores:
    """Checks that each state which a Trainer loaded from a checkpoint or a peer equals the original.

    steps: all steps of the run, including lost ones
    held:  collects, for each aspect, the steps at which the comparison passed
    """

    def __init__(self, steps: Sequence[Step], records: Sequence[Record], leeway: Leeway, held: Held) -> None:
        self._steps = steps
        self._records = records
        self._leeway = leeway
        self._held = held

    def findings(self) -> Iterator[Finding]:
        """Yield the mismatches in each process's state after a load, and in each loop's final state."""
        reached: dict[str, str] = {}  # by start: the state that its last update has left
        for step in self._steps:
            for start, view in step.views.items():
                if reached.get(start) != view.first.base:
                    earlier = [each for each in self._ending_at(step.number) if each.place < step.place]
                    named = [each for each in earlier if each.view.first.lineage == view.first.base]
                    yield from self._compare(view, step.number, named or earlier, step)
                reached[start] = view.first.lineage
        ends: dict[str, View] = defaultdict(View)
        for record in self._records:
            if isinstance(record, Ended):
                state = record.state
                state.replica, state.position, state.world = record.replica, record.position, record.world
                ends[record.start].add(state)
        for view in ends.values():
            yield from self._compare(view, view.first.step, self._ending_at(view.first.step), None)

    def _ending_at(self, number: int) -> list[Step]:
        steps = (step for step in self._steps if step.number == number - 1)
        return [step for step in steps if step.view.is_complete and step.view.after.updates]

    def _compare(self, view: View, number: int, sources: list[Step], counted: Step | None) -> list[Finding]:
        """Return findings on how the restored state ``view`` differs from the state that it should equal.

        number:   the step number to report in the findings
        sources:  the steps whose result may have been restored. The last one with matching weights is used,
                  or else the last of all
        counted:  the step for which passed checks are recorded; None if ``view`` is a loop's final state
        """
        if not (view.is_complete and sources):
            return []
        # A new store may name states anew, so any source with these weights can be the right one.
        fitting = [
            each for each in sources if not unequal_bits("weights", view, each.view.after, "", self._leeway)
        ]
        source = (fitting or sources)[-1]
        found: dict[Aspect, list[Difference]] = {}
        for part, aspect in PARTS.items():
            if any(not self._leeway.skips(name) for name in source.view.after.tensors(part)):
                other = f"the state that step {source.number} left"
                found.setdefault(aspect, []).extend(
                    unequal_bits(part, view, source.view.after, other, self._leeway)
                )
        findings = []
        prefix = f"replica {view.first.replica} {'goes on' if counted else 'ends'} with another state: "
        for aspect, differences in found.items():
            findings += self._leeway.findings(aspect, number, prefix, differences)
            if counted and not differences:
                self._held[aspect].add(counted)
        return findings

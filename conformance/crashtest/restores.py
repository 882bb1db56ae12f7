"""Checks states that must be equal to the bit: those of two replicas, and a restored one and its source.

No sum lies between two such states, so rounding excuses no difference. Both come from one run, so the checks
also apply to an elastic job, whose steps vary between runs.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import Final

from .findings import PARTS, Aspect, Difference, Finding, Held, Leeway, describe, has_equal_bits, unmatched
from .history import ZERO, History, Step, View, Whole
from .records import Ended, Record, Wrote

SUBJECTS: Final = {"weights": "parameter ", "gradients": "the gradient of "}
STEPPED: Final = ("weights", "optimizer")  # the parts that a job without a Trainer records after an update
SKETCH_ERROR: Final = 1e-13  # relative; sketches are computed in float64
RECOMPUTED: Final = 1e-5  # the relative error of weights that a script moves away and back, as SAM does


def unequal_names(part: str, mine: View, theirs: View) -> list[str]:
    own, wanted = mine.tensors(part), theirs.tensors(part)
    return [name for name in wanted | own if not has_equal_bits(own.get(name), wanted.get(name))]


def unequal_bits(part: str, mine: View, theirs: View, other: str, leeway: Leeway) -> list[Difference]:
    """Return the bitwise differences between two states in the category ``part``, such as weights. Messages
    refer to ``theirs`` as ``other``."""
    own = mine.tensors(part)
    wanted = theirs.tensors(part)
    if part == "objects":
        steady = {name: whole for name, whole in wanted.items() if not leeway.skips(name)}
        wrong = [name for name, _ in unmatched(steady, own, lambda _, *both: has_equal_bits(*both))]
    else:
        wrong = unequal_names(part, mine, theirs)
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


def wrong_restores(
    steps: Sequence[Step], records: Sequence[Record], leeway: Leeway, held: Held
) -> Iterator[Finding]:
    """Yield how a state that a Trainer loaded from a checkpoint or a peer, or a loop's final state, differs
    from the original. ``steps`` include lost ones. ``held`` collects, by aspect, the steps that passed."""
    compare = partial(_compare, leeway, held)
    reached: dict[str, str] = {}  # by start: the state that its last update has left
    for step in steps:
        for start, view in step.views.items():
            if reached.get(start) != view.first.base:
                earlier = [each for each in _ending_at(steps, step.number) if each.place < step.place]
                named = [each for each in earlier if each.view.first.lineage == view.first.base]
                # A shrunk replica's state is not recorded, and rounds otherwise than a lost step's.
                is_named = any(each.view.first.lineage == view.first.base for each in steps)
                yield from compare(view, step.number, named if is_named else earlier, step)
            reached[start] = view.first.lineage
    ends: dict[str, View] = defaultdict(View)
    for record in records:
        if isinstance(record, Ended):
            state = record.state
            state.replica, state.position, state.world = record.replica, record.position, record.world
            ends[record.start].add(state)
    for view in ends.values():
        yield from compare(view, view.first.step, _ending_at(steps, view.first.step), None)


def _ending_at(steps: Sequence[Step], number: int) -> list[Step]:
    before = (step for step in steps if step.number == number - 1)
    return [step for step in before if step.view.is_complete and step.view.after.updates]


def _compare(
    leeway: Leeway, held: Held, view: View, number: int, sources: list[Step], counted: Step | None
) -> list[Finding]:
    """Return findings on how the restored state ``view`` differs from the state that it should equal.

    number:   the step number to report in the findings
    sources:  the steps whose result may have been restored. The last one with matching weights is used,
              or else the last of all
    counted:  the step for which passed checks are recorded; None if ``view`` is a loop's final state
    """
    if not (view.is_complete and sources):
        return []
    # A new store may name states anew, so any source with these weights can be the right one.
    fitting = [each for each in sources if not unequal_bits("weights", view, each.view.after, "", leeway)]
    source = (fitting or sources)[-1]
    found: dict[Aspect, list[Difference]] = {}
    for part, aspect in PARTS.items():
        if any(not leeway.skips(name) for name in source.view.after.tensors(part)):
            other = f"the state that step {source.number} left"
            found.setdefault(aspect, []).extend(unequal_bits(part, view, source.view.after, other, leeway))
    findings = []
    prefix = f"replica {view.first.replica} {'goes on' if counted else 'ends'} with another state: "
    for aspect, differences in found.items():
        findings += leeway.findings(aspect, number, prefix, differences)
        if counted and not differences:
            held[aspect].add(counted)
    return findings


class PlainRestores:
    """Checks that each process of a job without a Trainer resumes with the state that the run had there.

    States are recorded before each update, so a restored one must equal that of the lost step which it
    repeats. If none was lost, it must equal what the step before has left.

    expected:  the undisturbed run's steps, which show what the script changes between two updates
    averages:  the paths of the moving averages of weights
    """

    def __init__(self, expected: Sequence[Step], averages: Mapping[str, str]) -> None:
        self._averages = averages
        self._changed = {
            difference.name
            for before, step in pairwise(expected)
            for part in STEPPED
            for difference in unequal_bits(part, step.view, before.view.after, "", Leeway())
        }

    def findings(self, history: History, records: Sequence[Record], leeway: Leeway) -> Iterator[Finding]:
        known = {(step.view.first.start, step.view.first.index) for step in history.all_steps}
        for step in history.all_steps:
            if step.view.first.index or not step.number:
                continue
            # A kill may have cut off another rank's record of the update that was saved.
            saved = (each for each in records[: step.place] if isinstance(each, Wrote) and each.index >= 0)
            if any((each.start, each.index) not in known for each in saved):
                return
            earlier = [each for each in history.all_steps if each.place < step.place]
            lost = [each for each in earlier if each.number == step.number]
            saving = [each for each in earlier if each.number == step.number - 1]
            results = [self._against_lost(step.view, each.view, leeway) for each in lost]
            for source in saving:
                if source.view.after.updates and not any(each.parent is source for each in lost):
                    results.append(self._against_left(step.view, source))
            # After several restarts, the checkpoint may be of any of these.
            closest = min(results[::-1], key=lambda found: sum(map(len, found.values())), default={})
            for aspect, differences in closest.items():
                yield from leeway.findings(
                    aspect, step.number, "the restored state is not exact: ", differences
                )

    def _against_left(self, view: View, source: Step) -> dict[Aspect, list[Difference]]:
        left, other = source.view.after, f"the state that step {source.number} left"
        return {
            PARTS[part]: [one for one in _unequal(part, view, left, other) if one.name not in self._changed]
            for part in STEPPED
        }

    def _against_lost(self, view: View, lost: View, leeway: Leeway) -> dict[Aspect, list[Difference]]:
        other = "the state before the restart"
        found: dict[Aspect, list[Difference]] = defaultdict(list)
        for part in (*STEPPED, "buffers", "other", "objects"):
            for each in _unequal(part, view, lost, other):
                pair = view.tensors(part).get(each.name), lost.tensors(part).get(each.name)
                if not (leeway.skips(each.name) or self._may_differ(part, each.name, *pair)):
                    found[PARTS[part]].append(each)
        mine = view.tensors("copies")
        for path, theirs in lost.tensors("copies").items():
            if path in self._averages and not any(_has_same_value(one, theirs) for one in mine.values()):
                subject = f"the average of {self._averages[path]} ({path})"
                found[Aspect.AVERAGES].append(describe(path, mine.get(path), theirs, other, subject))
        return found

    def _may_differ(self, part: str, name: str, mine: Whole | None, theirs: Whole | None) -> bool:
        """Return whether a value may depend on the step's own gradients, which a new process may sum in
        another order. The comparison with the undisturbed run still covers it."""
        if mine is None or theirs is None:
            return part not in STEPPED or name in self._changed
        if part == "buffers":  # DDP overwrites those of the other ranks, though not before every step
            return mine.digests[0] == theirs.digests[0]
        if part == "objects":
            return " of the untrained " not in name or name.startswith("buffer ")
        if name in self._changed:
            return part == "optimizer" or mine.distance(theirs) <= RECOMPUTED * theirs.norm
        return False


def _unequal(part: str, view: View, source: View, other: str) -> Iterator[Difference]:
    for each in unequal_bits(part, view, source, other, Leeway()):
        if not _has_same_value(*(one.tensors(part).get(each.name, ZERO) for one in (view, source))):
            yield each


def _has_same_value(mine: Whole, theirs: Whole) -> bool:
    """Unlike bits, this ignores the type, to which torch casts counts, and how many ranks hold a tensor."""
    return mine.distance(theirs) <= SKETCH_ERROR * theirs.norm

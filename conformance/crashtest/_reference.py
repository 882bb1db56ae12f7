"""Compares a job with its reference: the plain script that was converted (``probe/alignment.py``)."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from .compare import Comparison
from .findings import Aspect, Finding, Held, Leeway
from .history import Step

NAME: Final = "the reference"
SHUFFLING: Final = "Check that both scripts shuffle, or neither does"


class Compared(NamedTuple):
    """The result of the comparison. ``has_other_batch`` says that the global batches differ."""

    findings: list[Finding]
    held: Held
    notes: list[str]
    has_other_batch: bool = False


def compare_scripts(
    steps: Sequence[Step], expected: Sequence[Step], tolerance: float, leeway: Leeway
) -> Compared:
    """Compare the job's ``steps`` with the ``expected`` ones of its reference."""
    notes = []
    if len(steps) != len(expected):
        notes.append(f"the job trains {len(steps)} steps, and {NAME} {len(expected)}")
    if parting := _batch_across_epochs(steps, expected):
        why = f"the job fills an epoch's last batch from the next epoch, and {NAME} does not"
        notes.append(f"from step {parting} on, the scripts were not compared: {why}")
    comparison = Comparison(expected, NAME, tolerance, True, leeway)
    findings = comparison.differences(steps[: parting or None])
    mine, theirs = steps[0].samples.total(), expected[0].samples.total()
    if not any(each.aspect is Aspect.SAMPLES and each.step == 0 for each in findings):
        return Compared(findings, comparison.held, notes)
    if mine == theirs:
        for index, each in enumerate(findings):
            if each.aspect is Aspect.SAMPLES:
                findings[index] = each._replace(text=f"{each.text}. {SHUFFLING}")
        return Compared(findings, comparison.held, notes)
    text = (
        f"the global batches differ: a step of the job has {mine} samples, and one of {NAME} {theirs}. "
        "Make batch size x accumulation x ranks x replicas equal in both"
    )
    earlier = [each for each in findings if each.step == 0 and each.aspect is Aspect.WEIGHTS]
    return Compared([Finding(Aspect.SAMPLES, 0, text), *earlier], comparison.held, notes, True)


def _batch_across_epochs(steps: Sequence[Step], expected: Sequence[Step]) -> int:
    """Return the first step whose samples differ, if that is because it spans two epochs in the job, and else
    0. All epochs have one order, so the next one shows by the samples of step 0."""
    first = steps[0].samples
    for number, (step, other) in enumerate(zip(steps, expected, strict=False)):
        if step.samples.keys() != other.samples.keys():
            is_short, is_dropped = other.samples < step.samples, other.samples == first
            spans = bool(step.samples & first) and bool(step.samples - first)
            return number if spans and (is_short or is_dropped) else 0
    return 0

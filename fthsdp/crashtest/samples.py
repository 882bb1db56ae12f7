"""Checks that each sample is trained once, for jobs whose steps rightly differ from run to run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from .compare import whereabouts
from .findings import Aspect, Finding
from .history import History, places
from .records import Range
from .run import Run


def _ranges(history: History) -> Iterator[tuple[int, Range]]:
    """Yield each range of the ledger that the final state has trained, with its step."""
    for step in history.steps:
        for each in sorted(each for share in step.view.first.shares.values() for each in share):
            yield step.number, each


def has_trained_all_epochs(history: History) -> bool:
    ends = history.trainer.stream_ends if history.trainer else ()
    cursors = {stream: start + count for _, (stream, start, count) in _ranges(history)}
    return bool(ends) and all(cursors.get(stream, 0) >= end for stream, end in enumerate(ends))


def ledger_faults(run: Run, history: History) -> Iterator[Finding]:
    """Each stream must be trained from its beginning, without an overlap, and with no gap but those that an
    operator has ordered."""
    ordered, in_force = _skipped_places(run, history)
    cursors: dict[int, int] = {}
    for number, (stream, start, count) in _ranges(history):
        cursor = cursors.get(stream, 0)
        if start < cursor or not places([(stream, cursor, start - cursor)]) <= ordered:
            what = "repeats" if start < cursor else "skips"
            low, high = sorted((start, cursor))
            yield Finding(
                Aspect.SAMPLES, number, f"the job {what} samples {low} to {high - 1} of stream {stream}"
            )
        if in_force & places([(stream, start, count)]):
            yield Finding(Aspect.SAMPLES, number, "the job trains samples that it was told to skip")
        cursors[stream] = start + count


def _skipped_places(run: Run, history: History) -> tuple[set[tuple[int, int]], set[tuple[int, int]]]:
    """Return the places of the ledger that were to be skipped, and those of them whose store has survived."""
    ordered: set[tuple[int, int]] = set()
    in_force: set[tuple[int, int]] = set()
    for number, each in enumerate(run.submissions):
        if each.new_store:
            in_force.clear()
        steps = [
            step for step in history.all_steps if step.number == each.skipped and step.submission <= number
        ]
        for share in steps[-1].view.first.shares.values() if steps else ():
            ordered |= places(share)
            in_force |= places(share)
    return ordered, in_force


def repeats_samples(history: History) -> bool:
    return max(sum((step.samples for step in history.steps), Counter[int]()).values(), default=0) > 1


def repeated_after_restart(history: History, expected: History) -> Iterator[Finding]:
    """A restarted process must not train what an earlier one has, if the undisturbed job repeats nothing.

    This serves jobs without a ledger.
    """
    if repeats_samples(expected):
        return
    trained_by: dict[int, str] = {}
    repeated: dict[int, Counter[int]] = {}
    for step in history.steps:
        for start, rows in step.rows_by_start.items():
            if again := Counter(row for row in rows if trained_by.setdefault(row, start) != start):
                repeated[step.number] = repeated.get(step.number, Counter()) + again
    if repeated:
        first = min(repeated)
        source = whereabouts(repeated[first], history.steps[: first - history.steps[0].number], first)
        total = sum(each.total() for each in repeated.values())
        text = f"a restarted replica trains samples again: {source}. In all, {total} samples are repeated"
        yield Finding(Aspect.SAMPLES, first, text)

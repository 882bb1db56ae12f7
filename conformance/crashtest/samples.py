"""Checks that each sample is trained once, for jobs whose steps rightly differ from run to run."""

from collections import Counter
from collections.abc import Iterator

from .compare import whereabouts
from .findings import UNDISTURBED, Aspect, Finding
from .history import History, places, samples_of
from .records import Range
from .run import Run


def _ranges(history: History) -> Iterator[tuple[int, Range]]:
    """Yield (step number, range of samples) for all the data that the run's final state was trained on."""
    for step in history.steps:
        for each in sorted(each for share in step.view.first.shares.values() for each in share):
            yield step.number, each


def has_trained_all_epochs(history: History) -> bool:
    ends = history.trainer.stream_ends if history.trainer else ()
    cursors = {stream: start + count for _, (stream, start, count) in _ranges(history)}
    return bool(ends) and all(cursors.get(stream, 0) >= end for stream, end in enumerate(ends))


def ledger_faults(run: Run, history: History) -> Iterator[Finding]:
    """Yield a finding wherever the job repeats samples of a data stream, skips samples without being told to,
    or trains samples that an operator told it to skip."""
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
    """Return two sets of samples, as (stream, index): all that an operator ever told the job to skip, and
    those whose order still applies. Orders are kept in the store, so a submission with a new store forgets
    them."""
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


def other_content(history: History, expected: History) -> Iterator[Finding]:
    """Yield a finding for each range of sample numbers whose content differs from the undisturbed run's."""
    known = {ranges: batches for step in expected.steps for ranges, batches in step.shares.items()}
    for step in history.steps:
        for ranges, batches in step.shares.items():
            if ranges in known and set(map(tuple, batches)) != set(map(tuple, known[ranges])):
                found = whereabouts(Counter(row for rows in batches for row in rows), expected.steps, 0)
                text = f"the samples at {list(ranges[0])} of the ledger are not those of {UNDISTURBED}"
                yield Finding(Aspect.SAMPLES, step.number, f"{text}, but {found}")


def other_epochs(history: History, expected: History) -> Iterator[Finding]:
    """Yield a finding if two runs have both trained all their epochs, but not the same samples."""
    for each in (history, expected):
        if not (has_trained_all_epochs(each) and all(step.batches for step in each.steps)):
            return
    trained = samples_of(history.steps)
    wanted = samples_of(expected.steps)
    if trained != wanted:
        counts = f"{(trained - wanted).total()} more and {(wanted - trained).total()} fewer"
        yield Finding(Aspect.SAMPLES, None, f"its epochs have {counts} samples than {UNDISTURBED}'s")


def repeats_samples(history: History) -> bool:
    return max(samples_of(history.steps).values(), default=0) > 1


def passes_an_epoch(history: History) -> bool:
    """Return whether the job has trained to the end of an epoch. Only a Trainer numbers them."""
    if history.trainer is None:
        return repeats_samples(history)
    updates = (view.first for step in history.steps for view in step.views.values())
    return has_trained_all_epochs(history) or any(update.epoch for update in updates)


def repeated_after_restart(history: History) -> Iterator[Finding]:
    """Yield a finding if a restarted process repeats an earlier one's samples, in a job without a ledger."""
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

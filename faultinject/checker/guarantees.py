"""Sums the invariants up as the three guarantees that reports lead with, and says what each rests on."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, TypedDict

from .lost import Span, rounds_text

HELD: Final = "held"
VIOLATED: Final = "VIOLATED"
NOT_EXERCISED: Final = "not exercised"
NEVER_CHECKED: Final = "NEVER CHECKED"
_HELD_SO_FAR: Final = f"{HELD} so far"  # a replica was still recovering at the end
GAPS: Final = "unknown: the log has gaps"
INVARIANTS: Final = {
    "2PC consistency": ("agreement", "atomicity", "single_lineage", "gradient", "fencing"),
    "catch-up convergence": ("convergence", "equality"),
    "exactly-once data": ("exactly_once",),
}
Counts = Mapping[str, Mapping[str, int]]  # how often each invariant was "checked" and "violated"


class Guarantee(TypedDict):
    verdict: str
    checked_on: str


@dataclass
class Evidence:
    """Counts what a log has shown.

    ranks_run:        the most ranks that ran at a time; the others were folded into them
    aborts:           training rounds that were closed
    recoveries:       how often a replica that had dropped out contributed to a commit again
    unreturned:       the replicas that had dropped out unasked and not done so when the log ended
    model_positions:  the positions whose digests are known to be those of the script's model
    fed_samples:      committed samples for which all ranks of the replica logged what they were fed
    is_stream:        whether the data is iterable, so that the log has positions in place of rows
    lacks_loaders:    whether only some ranks had a loader; ``fed_samples`` then counts theirs
    unjudged_rounds:  those for which a failed host or an emptied store has lost entries
    plain_loop_steps: the commits after which placeholder ranks were compared with a plain loop
    counted_steps:    the commits whose summed gradients were checked for their number of samples
    """

    ranks: int = 0
    ranks_run: int = 0
    positions: int = 0
    commits: int = 0
    aborts: int = 0
    recoveries: int = 0
    unreturned: list[int] = field(default_factory=list)
    model_positions: int = 0
    samples: int = 0
    fed_samples: int = 0
    is_stream: bool = False
    lacks_loaders: bool = False
    unjudged_rounds: list[Span] = field(default_factory=list)
    plain_loop_steps: int = 0
    counted_steps: int = 0


def guarantees(counts: Counts, seen: Evidence, is_whole: bool = True) -> dict[str, Guarantee]:
    """Return the three guarantees by name. ``is_whole`` is False if the log is known to lack entries."""
    found = {}
    for name, exercised, held, evidence in (
        ("2PC consistency", seen.commits, HELD, _steps),
        ("catch-up convergence", seen.recoveries, _HELD_SO_FAR if seen.unreturned else HELD, _recoveries),
        ("exactly-once data", seen.samples, HELD, _samples),
    ):
        verdict = held if is_whole else GAPS
        if any(counts.get(each, {}).get("violated") for each in INVARIANTS[name]):
            verdict = VIOLATED
        elif not exercised:
            verdict = NOT_EXERCISED
        checked_on = evidence(counts, seen, has_held=verdict == held)
        if verdict == VIOLATED and exercised:  # or the counts would read as those of the violations
            checked_on = f"in a run of {checked_on}"
        if seen.unjudged_rounds:
            checked_on += f"; {rounds_text(seen.unjudged_rounds)} not judged"
        found[name] = Guarantee(verdict=verdict, checked_on=checked_on)
    return found


def plural(count: int, one: str, many: str = "") -> str:
    """Return ``count`` with its noun: ``1 step``, ``1,024 steps``."""
    return f"{count:,} {one if count == 1 else many or f'{one}s'}"


def _steps(counts: Counts, seen: Evidence, has_held: bool) -> str:
    text = f"{plural(seen.commits, 'step')}{', each all-or-nothing' * has_held}"
    text += f" on {plural(seen.ranks_run, 'rank')}"
    if seen.ranks_run < seen.ranks:
        text += f" that stood for all {seen.ranks:,}"
    return f"{text}; {plural(seen.aborts, 'retry', 'retries')}" if seen.aborts else text


def gradient_lines(seen: Evidence) -> list[str]:
    """Say how far the summed gradients were tied to the samples, in a job in which that has held."""
    claims = {
        "Placeholder ranks: the checker recomputed the weights from the samples, and they match": (
            seen.plain_loop_steps
        ),
        "Your script's ranks: each all-reduce covered the right number of samples": seen.counted_steps,
    }
    return [
        f"{claim}."
        if steps >= seen.commits
        else f"{claim} (checked for {steps:,} of {seen.commits:,} steps)."
        for claim, steps in claims.items()
        if steps
    ]


def untested_gradients(seen: Evidence) -> str:
    """Name what nothing has checked about the gradients of the ranks that ran the script."""
    return "your gradients' values" if seen.counted_steps else "your gradients' values and sample counts"


def _recoveries(counts: Counts, seen: Evidence, has_held: bool) -> str:
    clauses = []
    if seen.recoveries:
        clauses.append(plural(seen.recoveries, "recovery", "recoveries"))
        equal = "bitwise equal across replicas" if has_held else "compared bitwise"
        if not counts["equality"]["checked"]:
            same = "replicas applied the same updates" if has_held else "the updates were compared"
            clauses.append(f"{same} (audit=True also compares the weights)")
        elif seen.model_positions == seen.positions:
            clauses.append(f"state {equal}")
        elif seen.model_positions:
            placeholders = plural(seen.positions - seen.model_positions, "placeholder")
            clauses.append(
                f"state {equal} ({plural(seen.model_positions, 'real shard')} and {placeholders} each)"
            )
        else:
            clauses.append(f"state of a placeholder model {equal}")
    if seen.unreturned:
        clauses.append(f"the run ended before replica {', '.join(map(str, seen.unreturned))} had recovered")
    return "; ".join(clauses) or "no replica had to catch up"


def _samples(counts: Counts, seen: Evidence, has_held: bool) -> str:
    is_fed = seen.fed_samples == seen.samples and not (seen.lacks_loaders or seen.is_stream)
    text = f"{seen.samples:,} {'positions in a stream' if seen.is_stream else 'samples'}"
    text += f", each {'trained' if is_fed else 'assigned'} once" if has_held else ""
    if seen.lacks_loaders and seen.fed_samples:
        text += f"; your script's ranks loaded their {seen.fed_samples:,}"
    elif seen.fed_samples and not (is_fed or seen.is_stream):
        text += f"; {seen.fed_samples:,} were checked per rank, the rest per replica"
    elif not (is_fed or seen.is_stream):
        text += "; checked per replica, not per rank"
    return f"{text}; which dataset rows they held was not checked" if seen.is_stream else text

"""Sums the invariants up as the three guarantees that reports lead with, and says what each rests on."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, TypedDict

from ._lost import Span, rounds_text

HELD: Final = "held"
VIOLATED: Final = "VIOLATED"
NOT_EXERCISED: Final = "not exercised"
NEVER_CHECKED: Final = "NEVER CHECKED"
GAPS: Final = "unknown: the log has gaps"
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
    unreturned:       the replicas that had dropped out and not done so when the log ended
    model_positions:  the positions whose digests are known to be those of the script's model
    fed_samples:      committed samples for which all ranks of the replica logged what they were fed
    is_stream:        whether the data is iterable, so that the log has positions in place of rows
    lacks_loaders:    whether only some ranks had a loader; ``fed_samples`` then counts theirs
    unjudged_rounds:  those for which a failed host or an emptied store has lost entries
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


def guarantees(counts: Counts, seen: Evidence, is_whole: bool = True) -> dict[str, Guarantee]:
    """Return the three guarantees by name. ``is_whole`` is False if the log is known to lack entries."""

    def judged(invariants: tuple[str, ...], exercised: int, checked_on: str, held: str = HELD) -> Guarantee:
        verdict = held if is_whole else GAPS
        if any(counts.get(name, {}).get("violated") for name in invariants):
            verdict = VIOLATED
        elif not exercised:
            verdict = NOT_EXERCISED
        if seen.unjudged_rounds:
            checked_on += f"; {rounds_text(seen.unjudged_rounds)} not judged"
        return Guarantee(verdict=verdict, checked_on=checked_on)

    rounds = f"{seen.commits:,} committed and {seen.aborts:,} aborted rounds, at {seen.ranks_run:,} ranks"
    if seen.ranks_run < seen.ranks:
        rounds += f"; the other {seen.ranks - seen.ranks_run:,} were folded and did not run"
    attempts = seen.recoveries + len(seen.unreturned)
    partly = f"{HELD} in {seen.recoveries:,} of {attempts:,}" if seen.unreturned else HELD
    return {
        "2PC consistency": judged(
            ("agreement", "atomicity", "single_lineage", "gradient", "fencing"), seen.commits, rounds
        ),
        "catch-up convergence": judged(
            ("convergence", "equality"), seen.recoveries, _recoveries(counts, seen), partly
        ),
        "exactly-once data": judged(("exactly_once",), seen.samples, _samples(seen)),
    }


def _recoveries(counts: Counts, seen: Evidence) -> str:
    clauses = []
    if seen.recoveries:
        clauses.append(f"{seen.recoveries:,} {'recovery' if seen.recoveries == 1 else 'recoveries'}")
        if not counts["equality"]["checked"]:
            clauses.append("states were compared by their history, not bitwise")
        elif seen.model_positions == seen.positions:
            clauses.append("the model's state was compared bitwise")
        elif seen.model_positions:
            shards = f"{seen.model_positions:,} of {seen.positions:,} shards"
            clauses.append(f"the model's state was compared bitwise in {shards}, a stand-in in the others")
        else:
            clauses.append("a stand-in for the model's state was compared bitwise")
    if seen.unreturned:
        clauses.append(f"replica {', '.join(map(str, seen.unreturned))} had not trained again at the end")
    return "; ".join(clauses) or "no replica had to catch up"


def _samples(seen: Evidence) -> str:
    if seen.lacks_loaders and seen.fed_samples:
        what = "positions in a stream" if seen.is_stream else "samples"
        limit = "; not which rows of the dataset it put there" if seen.is_stream else ""
        return f"{seen.samples:,} {what} as dealt, {seen.fed_samples:,} of them from a loader{limit}"
    if seen.is_stream:
        return f"{seen.samples:,} positions in a stream; not which rows of the dataset the loader put there"
    if seen.fed_samples == seen.samples:
        return f"{seen.samples:,} samples, as each rank was fed them"
    if seen.fed_samples:
        return (
            f"{seen.samples:,} samples: {seen.fed_samples:,} as each rank was fed them, the rest as planned"
        )
    return f"{seen.samples:,} samples, as dealt to replicas; not how a replica's ranks split them"

"""Joins the row that starts a failure and the row that ends it into one failure with its repair time."""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

from ..cause_names import Effect, matches

# A ticket list also has rows that say "resolved", but each of those is a failure of its own. A column marks
# ends only if at least this share of its ends follow a start on the same host.
PAIRED_SHARE = 0.8
OPEN_SECONDS = 86_400.0  # A failure that is open for longer than this lasts until the log ends.
_END = re.compile(
    r"(?:(?:fault|failure|outage|incident|alert|repair|node|host|gpu|link|is|was) )*"
    r"(?:end(?:ed)?|up|back(?: up| online| in service)?|online|ready|healthy|ok|resolved|repair(?:ed)?|fixed|"
    r"clear(?:ed)?|closed|recover(?:ed|y)?|restored|resumed?|returned(?: to service)?)"
)


@dataclass(frozen=True, slots=True)
class HostFailure:
    """Holds a failure log's row with its times parsed. ``repair_seconds`` is None if the log omits it."""

    seconds: float
    host: str
    cause: str
    states: tuple[str, ...] = ()
    repair_seconds: float | None = None
    effect: Effect = "repair"


@dataclass(frozen=True, slots=True)
class Paired:
    """Holds a log's failures after their start and end rows were joined. ``ends`` counts the end rows.

    state:  the index in ``HostFailure.states`` of the cell that marked the end rows. An index beyond that
            list means that the cause marked them
    merged: the rows that continue an earlier failure
    """

    failures: list[HostFailure]
    ends: int = 0
    state: int = 0
    unmatched: int = 0
    merged: int = 0


def paired(rows: Sequence[HostFailure], end_values: Sequence[str]) -> Paired:
    """Merge each log row that starts a failure with the row that ends it. ``rows`` are sorted by time.

    end_values:  the user's patterns for the state of an end row; without them, usual words are tried
    """

    @lru_cache(maxsize=4096)
    def is_end(text: str) -> bool:
        if end_values:
            return any(matches(text, value) for value in end_values)
        return _END.fullmatch(" ".join(re.findall(r"[a-z]+", text.lower()))) is not None

    for state in range(len(rows[0].states) + 1):
        if any(is_end(_cell(row, state)) for row in rows):
            found = _pair(rows, state, is_end)
            if end_values or found.unmatched <= (1 - PAIRED_SHARE) * found.ends:
                return found
    return Paired(list(rows))


def _cell(row: HostFailure, state: int) -> str:
    return row.states[state] if state < len(row.states) else row.cause


def _pair(rows: Sequence[HostFailure], state: int, is_end: Callable[[str], bool]) -> Paired:
    """Pair start and end rows. An end row closes its host's oldest open failure of the same cause or, if
    there is none, all open failures of that host."""
    failures: list[HostFailure] = []
    open_by_host: dict[str, dict[str, list[int]]] = {}
    ends = 0
    unmatched = 0
    for row in sorted(rows, key=lambda row: (row.seconds, is_end(_cell(row, state)))):
        still_open = open_by_host.setdefault(row.host, {})
        if not is_end(_cell(row, state)):
            still_open.setdefault(row.cause, []).append(len(failures))
            failures.append(row)
            continue
        if still_open.get(row.cause):
            closed = [still_open[row.cause].pop(0)]
        else:
            closed = [number for numbers in still_open.values() for number in numbers]
            still_open.clear()
        ends += 1
        unmatched += not closed
        for number in closed:
            failures[number] = replace(
                failures[number], repair_seconds=row.seconds - failures[number].seconds
            )
    last_row = {row.host: row.seconds for row in rows}
    for number, failure in enumerate(failures):
        left_seconds = rows[-1].seconds - failure.seconds
        never_back = failure.repair_seconds is None and last_row[failure.host] == failure.seconds
        if never_back and left_seconds > OPEN_SECONDS:
            failures[number] = replace(failure, repair_seconds=left_seconds)
    return Paired(failures, ends, state, unmatched)

"""The rows that every format of failure log is turned into, and the user's description of a log."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple, TypeAlias

import msgspec

from ..cause_names import Effect, matches
from .table import Cells, Table, required_places

MOST_CHARACTERS = 200  # A longer cause or host name is cut off.

OneOrMore: TypeAlias = str | tuple[str, ...]


class Row(NamedTuple):
    """One row of a log, as text. An empty ``cause`` marks a row that is no failure.

    end:     when the host was back, if the row says so
    repair:  for how long the host was out, if the row says so
    states:  the cells that may say whether the row starts or ends a failure
    """

    line: int
    time: str
    host: str
    cause: str
    end: str = ""
    repair: str = ""
    states: tuple[str, ...] = ()


class Columns(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Holds the user's names for a log's columns. With None, the reader finds the column itself. With several
    names, the cells of those columns are joined."""

    time: OneOrMore | None = None
    host: OneOrMore | None = None
    cause: OneOrMore | None = None
    end: OneOrMore | None = None
    repair: OneOrMore | None = None
    state: OneOrMore | None = None


class Hints(msgspec.Struct, frozen=True, kw_only=True):
    """What the user says about a log: the keys ``failures.trace_*`` of a job file, and its cluster's size."""

    columns: Columns = Columns()
    keep: dict[str, OneOrMore] = {}
    drop: dict[str, OneOrMore] = {}
    ends: OneOrMore = ()
    causes: dict[str, Effect] = {}
    cluster_hosts: int = 0


def listed(value: OneOrMore) -> tuple[str, ...]:
    """Return one name, or several, as a tuple."""
    return (value,) if isinstance(value, str) else value


def printable(text: str) -> str:
    """Replace control characters, which could rewrite a terminal, and shorten the text."""
    text = text[:MOST_CHARACTERS]
    if text.isprintable():
        return text.strip()
    return " ".join("".join(char if char.isprintable() else " " for char in text).split())


class RowFilter:
    """Applies ``Hints.keep`` and ``Hints.drop``, and counts the rows that it removes."""

    def __init__(self, hints: Hints) -> None:
        self._hints = hints
        self.removed = 0

    def table(self, table: Table) -> Table:
        """Return the table without the unwanted rows. Raises ScheduleError for an unknown column."""
        keep, drop = (
            [(required_places(table.names, name, key), listed(values)) for name, values in given.items()]
            for key, given in (("trace_keep", self._hints.keep), ("trace_drop", self._hints.drop))
        )

        def rows() -> Iterator[tuple[int, Cells]]:
            for line, cells in table.rows:
                if all(_holds(cells, *c) for c in keep) and not any(_holds(cells, *c) for c in drop):
                    yield line, cells
                else:
                    self.removed += 1

        return table._replace(rows=rows()) if keep or drop else table

    def rows(self, rows: Sequence[Row]) -> list[Row]:
        """Apply the user's filters to a non-tabular log, by the fields ``time``, ``host`` and ``cause``."""
        cells = ((number, row[1:4]) for number, row in enumerate(rows))
        return [rows[number] for number, _ in self.table(Table(["time", "host", "cause"], 0, cells)).rows]


def _holds(cells: Cells, places: Sequence[int], patterns: Sequence[str]) -> bool:
    values = (cells[place] if place < len(cells) else "" for place in places)
    return any(matches(value, pattern) for value in values for pattern in patterns)

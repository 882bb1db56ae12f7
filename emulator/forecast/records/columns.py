"""Finds the columns of a failure table, by their usual names or by the user's mapping.

A column's *role* is what it holds: the time, host, cause, end, repair time or state of a failure.
"""

from collections.abc import Sequence
from functools import lru_cache

from faultinject.errors import ScheduleError

from ..cause_names import NEED_REPAIR, UNKNOWN, read_cause
from .rows import Columns, Row, listed
from .table import Cells, Table, column_list, places_of, plain, required_places
from .times import unit_in

NOT_NAMED = "not named"
DETAILS = "details"  # the other columns that are named like a cause
REQUIRED = ("time", "host", "cause")
# The usual names of each column, the most telling first.
_NAMES = {
    "time": (
        "time, timestamp, datetime, date time, failure time, event time, start time, start, started, "
        "started at, failed at, starttime, timestart, time start, date"
    ),
    "host": (
        "host, hostname, host name, node, node name, nodename, node id, host id, server, machine, instance"
    ),
    "cause": (
        "cause, reason, root cause, failure, failure type, fault type, error, error type, category, fault, "
        "component, type, event, description, message, event type"
    ),
    "end": (
        "end, end time, ended, ended at, fixed, fixed at, repaired, repaired at, resolved at, recovered at, "
        "restored at, endtime, timeend, time end"
    ),
    "repair": "repair, repair time, time to repair, downtime, down time, outage",
    "state": "event type, event, state, status, action, type, kind, transition, phase",
}
USUAL = {role: names.split(", ") for role, names in _NAMES.items()}
_NO_HOST = ("-", "?", "n/a", "na", "#n/a", "nan", "none", "null", "unknown")

Places = dict[str, list[int]]


def header_names(columns: Columns) -> list[frozenset[str]]:
    """Return, for each required column, the names by which a header line is recognised."""
    given = ((role, getattr(columns, role)) for role in REQUIRED)
    wanted = (USUAL[role] if names is None else map(plain, listed(names)) for role, names in given)
    return [names for names in map(frozenset, wanted) if names]


def find_columns(names: Sequence[str], line: int, columns: Columns) -> Places:
    """Return the indices in the header ``names`` of the columns for the time, host, cause and so on. Raises
    ScheduleError, which lists the columns, if a required one is missing."""
    places = {role: _places(names, role, columns) for role in USUAL}
    missing = [role for role in REQUIRED if not places[role] and getattr(columns, role) != ()]
    if missing or not places["time"]:
        missing = missing or ["time"]
        mapping = ", ".join(f"{role}: NAME" for role in missing)
        raise ScheduleError(
            f"{f'line {line}: ' if line else ''}no column {' or '.join(missing)}; {column_list(names)}; "
            f"name the right one in the job file, as failures.trace_columns: {{{mapping}}}"
        )
    if columns.time is None and plain(names[places["time"][0]]) == "time":
        places["time"] = [*places_of(names, "date"), *places["time"]]
    if places["repair"] and not unit_in(names[places["repair"][0]]) and columns.repair is None:
        places["repair"] = [] if places["end"] else places["repair"]
    others = (place for name in USUAL["cause"] for place in places_of(names, name))
    unused = dict.fromkeys(place for place in others if place not in places["cause"] + places["state"])
    places[DETAILS] = list(unused) if columns.cause is None else []
    return places


def _places(names: Sequence[str], role: str, columns: Columns) -> list[int]:
    given = getattr(columns, role)
    if given is None:
        found = [places for name in USUAL[role] if (places := places_of(names, name))]
        return [places[0] for places in found] if role == "state" else next(iter(found), [])
    key = f"trace_columns.{role}"
    return [place for name in listed(given) for place in required_places(names, name, key)]


def rows_of(table: Table, places: Places) -> list[Row]:
    """Turn each row of the table into a ``Row``. A row without a cause still counts as a failure."""

    def joined(cells: Cells, role: str, separator: str = " ") -> str:
        return separator.join(filter(None, (cells[place].strip() for place in places[role])))

    rows = []
    for line, given in table.rows:
        cells = [*given, *[""] * (len(table.names) - len(given))]
        host = joined(cells, "host", "/")
        time, end, repair = (joined(cells, role) for role in ("time", "end", "repair"))
        cause = _with_details(joined(cells, "cause", ", "), joined(cells, DETAILS, ", ")) or NOT_NAMED
        states = tuple(cells[place].strip() for place in places["state"])
        rows.append(Row(line, time, "" if host.lower() in _NO_HOST else host, cause, end, repair, states))
    return rows


@lru_cache(maxsize=4096)
def _with_details(cause: str, details: str) -> str:
    """Return ``cause``, and append ``details`` if they reveal broken hardware and ``cause`` does not. An
    example is the cause "timeout" with the details "Xid 79"."""
    if not details or read_cause(cause, {}).effect in NEED_REPAIR:
        return cause
    effect, basis = read_cause(details, {})
    return f"{cause}, {details}" if effect in NEED_REPAIR and basis != UNKNOWN else cause

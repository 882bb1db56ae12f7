"""Reads a failure log of any supported format, and records how each row was understood."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import msgspec

from faultinject.errors import ScheduleError, shown
from ftruntime.protocol.sizes import MOST_LINE_CHARACTERS

from ..cause_names import EFFECTS, NEED_REPAIR, UNKNOWN, Effect, read_cause
from . import kernel_log, kubernetes, slurm, slurm_nodes
from .columns import USUAL, find_columns, header_names, rows_of
from .host_lists import EVERY_HOST, hosts_in
from .pauses import without_pauses
from .repairs import HostFailure, Paired, paired
from .rows import Hints, Row, RowFilter, listed, printable
from .table import Table, find_table, likely_header, objects, places_of, table_of, text_of
from .times import read_duration, read_times

MOST_EVENTS = 1_000_000
# Rows of a host that follow each other sooner are one failure: its GPUs, or the same error again and again.
SAME_FAILURE_SECONDS = 600.0
MOST_CAUSES = 200  # The rarest causes beyond this number are only counted.
MOST_UNDATED = 0.05  # If a larger share of the failures has no time, the others do not show the rate.
NO_HINTS = Hints()
_DMESG = re.compile(r"\s*\[(?: *\d+\.\d+\] |[A-Z][a-z]{2} )")
FORMATS = (
    "a table with a time, a host and a cause, the output of sacct, sacctmgr show event or kubectl -o json, "
    "slurmctld.log, or a kernel log"
)


class Event(msgspec.Struct, frozen=True, array_like=True):
    """One failure, ``seconds`` after the first. Hosts are numbered from 0 in the order of their names.

    repair_seconds:  for how long the host was out, or None if the log does not say
    """

    seconds: float
    host: int
    cause: str
    effect: Effect = "repair"
    repair_seconds: float | None = None

    def out_seconds(self, usual_repair_seconds: float) -> float:
        """Return the seconds for which the host is unusable.

        If the log records a repair time above zero, return that time, except for a link flap. In all other
        cases, return ``usual_repair_seconds`` if the failure needs a repair, and 0 if it does not.
        """
        if self.repair_seconds and self.effect != "flap":
            return self.repair_seconds
        return usual_repair_seconds if self.effect in NEED_REPAIR else 0.0


class CauseCount(msgspec.Struct, frozen=True):
    """Holds one failure cause of a log, the effect that was assigned to it, and its number of rows."""

    cause: str
    rows: int
    effect: Effect
    basis: str


class Found(msgspec.Struct, frozen=True, kw_only=True):
    """Reports how a failure log was read: its format, its columns, and what became of its rows.

    kind:      the format: "table", "sacct", "sacctmgr events", "slurmctld.log", "Kubernetes events" or
               "kernel log"
    columns:   for a table, the columns that were used in each role
    rows:      the number of rows below the header. Each is counted in one of ``failures``, ``filtered``
               (removed by the user's filter), ``others`` (not a failure), ``undated``, ``ends`` (marks the
               end of a failure) and ``repeated``
    listed:    the number of rows that were added because a row names several hosts
    pauses:    the seconds of each pause that was cut out (``pauses.py``)
    first:     the date of the first failure, if the times are dates
    days:      the time from the first failure to the last
    hosts:     the number of hosts that failed; each of the ``hostless`` failures counts as another host
    causes:    the most frequent causes; ``unknown`` has those among them that no rule knows
    """

    kind: str
    rows: int
    failures: int
    others: int = 0
    undated: int = 0
    repeated: int = 0
    first: str = ""
    days: float = 0.0
    hosts: int = 0
    hostless: int = 0
    unknown: dict[str, int] = {}
    filtered: int = 0
    ends: int = 0
    columns: dict[str, list[str]] = {}
    causes: list[CauseCount] = []
    listed: int = 0
    pauses: list[float] = []


class _Log(NamedTuple):
    kind: str
    rows: list[Row]
    columns: dict[str, list[str]]


def read_record(path: Path, times: str = "", hints: Hints = NO_HINTS) -> tuple[tuple[Event, ...], Found]:
    """Return the failures of a log in order of time, and how it was read.

    times:  the unit or order of its times, as ``failures.trace_times``; empty if it is to be detected
    Raises ScheduleError, whose message begins with the path and the line, for anything wrong with the log.
    """
    text = text_of(path)
    if not text.strip():
        raise ScheduleError(f"{path} is empty; save the log again")
    row_filter = RowFilter(hints)
    try:
        log = _parse(text, hints, row_filter)
        caused = [row for row in log.rows if row.cause]
        rows = _for_each_host(caused) if log.kind == "table" else caused
        dated = _dated(rows, times, log)
        is_of_nodes = log.kind in (slurm_nodes.LOG, slurm_nodes.EVENTS)
        pairs = slurm_nodes.outages(dated) if is_of_nodes else _paired(dated, hints)
    except ScheduleError as error:
        joint = ", " if str(error).startswith("line") else ": "
        raise ScheduleError(f"{path}{joint}{error}") from None
    counts = Counter(failure.cause for failure in pairs.failures)
    readings = {cause: read_cause(cause, hints.causes) for cause in counts}
    struck = [replace(f, effect=e) for f in pairs.failures if (e := readings[f.cause].effect) != "ignore"]
    kept, pauses = without_pauses(_without_repeats(struck))
    if not kept:
        remedy = "check failures.trace_keep and trace_drop" if row_filter.removed else "there must be one"
        raise ScheduleError(f"{path} has no failure in it; {remedy}")
    if len(kept) > MOST_EVENTS:
        raise ScheduleError(f"{path} has {len(kept):,} failures, and {MOST_EVENTS:,} can be used; keep fewer")
    events, first_s = _numbered(kept, hints.cluster_hosts), kept[0].seconds
    causes = [CauseCount(cause, rows, *readings[cause]) for cause, rows in counts.most_common(MOST_CAUSES)]
    return events, Found(
        kind=log.kind,
        rows=len(log.rows) + row_filter.removed,
        failures=len(events),
        others=len(log.rows) - len(caused) + len(pairs.failures) - len(struck),
        undated=len(rows) - len(dated),
        repeated=len(struck) - len(kept) + pairs.merged,
        first=f"{datetime.fromtimestamp(first_s, UTC):%Y-%m-%d}" if 1e8 < first_s < 1e11 else "",
        days=events[-1].seconds / 86_400,
        hosts=len({event.host for event in events}),
        hostless=sum(not failure.host for failure in kept),
        unknown={each.cause: each.rows for each in causes if each.basis == UNKNOWN},
        filtered=row_filter.removed,
        ends=pairs.ends,
        columns=_used_columns(log, pairs),
        causes=causes,
        listed=len(rows) - len(caused),
        pauses=pauses,
    )


def _parse(text: str, hints: Hints, row_filter: RowFilter) -> _Log:
    """Recognise the format, and return the rows that pass the filter. Raises ScheduleError."""
    if (found := objects(text)) is not None:
        return _from_objects(found, hints, row_filter)
    if re.search(rf"^.{{{MOST_LINE_CHARACTERS}}}.", text, re.MULTILINE):
        raise ScheduleError(f"a line has more than {MOST_LINE_CHARACTERS:,} characters; name {FORMATS}")
    if table := find_table(text, slurm_nodes.TABLE):
        return _from_node_events(table, hints, row_filter)
    if table := find_table(text, header_names(hints.columns)):
        return _from_table(table, hints, row_filter)
    if table := find_table(text, slurm.TABLE):
        return _Log("sacct", list(slurm.from_table(table.names, row_filter.table(table).rows)), {})
    if kernel_log.XID.search(text):
        return _Log("kernel log", row_filter.rows(kernel_log.rows_of(text)), {})
    if slurm_nodes.is_log(text):
        rows, out = _for_each_host(slurm_nodes.log_rows(text)), (slurm_nodes.OUT,)
        # Only the failures are filtered, since a filter by cause would otherwise remove every return.
        failures = row_filter.rows([row for row in rows if row.states == out])
        return _Log(slurm_nodes.LOG, failures + [row for row in rows if row.states != out], {})
    if _DMESG.match(text) or " kernel: " in text[:10_000]:
        raise ScheduleError("this kernel log has no Xid line; name one that has")
    if any(word in slurm.STATES for word in re.split(r"[\s|,;]+", text.lstrip().partition("\n")[0])):
        raise ScheduleError(f"sacct printed no names of columns; run {slurm.COMMAND}")
    if (header := likely_header(text)) is None:
        raise ScheduleError(f"its format is not known; name {FORMATS}")
    names, line = header
    if any(map(slurm_nodes.FAILED_STATE.fullmatch, names)) or "Cluster Registered TRES" in names:
        raise ScheduleError(f"sacctmgr printed no names of columns; run {slurm_nodes.EVENTS_COMMAND}")
    find_columns(names, line, hints.columns)  # This raises the error that lists the columns.
    raise ScheduleError(f"line {line}: no table was found; separate its cells by commas, semicolons or tabs")


def _from_node_events(table: Table, hints: Hints, row_filter: RowFilter) -> _Log:
    columns = hints.columns
    if columns.cause is None and not any(places_of(table.names, name) for name in USUAL["cause"]):
        columns = msgspec.structs.replace(columns, cause=())
    if columns.repair is None and "Duration" in table.names and "TimeEnd" not in table.names:
        columns = msgspec.structs.replace(columns, repair="Duration")
    log = _from_table(table, msgspec.structs.replace(hints, columns=columns), row_filter)
    return _Log(slurm_nodes.EVENTS, list(slurm_nodes.event_rows(log.rows)), log.columns)


def _from_objects(found: list[Any], hints: Hints, row_filter: RowFilter) -> _Log:
    first = found[0] if found and isinstance(found[0], dict) else {}
    if isinstance(first.get("jobs"), list):
        return _Log("sacct", row_filter.rows(list(slurm.from_json(_inside(found, "jobs")))), {})
    lists = [key for key, value in first.items() if isinstance(value, list)]
    if "items" in lists or (len(found) == 1 and len(lists) == 1):
        found = _inside(found, "items" if "items" in lists else lists[0])
    if found and all(map(kubernetes.is_event, found)):
        return _Log("Kubernetes events", row_filter.rows(list(kubernetes.from_json(found))), {})
    if found and all(isinstance(each, dict) for each in found):
        return _from_table(table_of(found), hints, row_filter)
    raise ScheduleError("no failures in this JSON; save a list of objects with time, host and cause")


def _inside(documents: list[Any], key: str) -> list[Any]:
    """Concatenate the lists that ``documents`` have under ``key``. A log that is collected regularly has one
    JSON document on each line."""
    if not all(isinstance(each, dict) and isinstance(each.get(key), list) for each in documents):
        raise ScheduleError(f"only some of its JSON objects have a list {shown(key)}; keep those")
    return [item for each in documents for item in each[key]]


def _from_table(table: Table, hints: Hints, row_filter: RowFilter) -> _Log:
    places = find_columns(table.names, table.line, hints.columns)
    columns = {role: [printable(table.names[place]) for place in found] for role, found in places.items()}
    return _Log("table", rows_of(row_filter.table(table), places), columns)


def _for_each_host(rows: Sequence[Row]) -> list[Row]:
    """Repeat a row that names several hosts for each of them. Raises ScheduleError."""
    if whole := next((row for row in rows if row.host.lower() in EVERY_HOST), None):
        remedy = "list them, as gpu[001-512], or leave the row out with failures.trace_drop"
        raise ScheduleError(f"line {whole.line}: the host {shown(whole.host)} stands for many; {remedy}")
    each = (row._replace(host=host) for row in rows for host in hosts_in(row.host))
    found = list(islice(each, len(rows) + MOST_EVENTS))
    if len(found) == len(rows) + MOST_EVENTS:
        remedy = "if these hosts did not all fail, set failures.trace_columns: {host: []}"
        raise ScheduleError(f"line {found[-1].line}: its lists name over {MOST_EVENTS:,} hosts; {remedy}")
    return found


def _dated(rows: Sequence[Row], times: str, log: _Log) -> list[HostFailure]:
    """Parse the rows' times, and return the rows that have one, sorted by it. Start and end times are parsed
    together, so that they get the same unit and the same order of day and month."""
    ended = [row for row in rows if row.end]
    cells = [*((row.line, row.time) for row in rows), *((row.line, row.end) for row in ended)]
    seconds = read_times(cells, times, " ".join(log.columns.get("time", ["time"])))
    undated = [row.line for row, start in zip(rows, seconds, strict=False) if start is None]
    if len(undated) > max(2, MOST_UNDATED * len(rows)):
        what = f"{len(undated):,} of {len(rows):,} failures have no time, and the rate would be too low"
        raise ScheduleError(f"line {undated[0]}: {what}; fill them in, or set failures.trace_drop")
    ends = iter(seconds[len(rows) :])
    repair_column = " ".join(log.columns.get("repair", []))
    failures = []
    for row, start in zip(rows, seconds, strict=False):
        end = next(ends) if row.end else None
        if start is None:
            continue
        if end is not None and end < start - 3600:  # A change to winter time may put it an hour earlier.
            what = f"the end {shown(row.end)} is before the start {shown(row.time)}"
            raise ScheduleError(f"line {row.line}: {what}; correct it, or failures.trace_columns")
        repair = read_duration((row.line, row.repair), repair_column)
        if end is not None:
            repair = max(repair or 0.0, end - start)
        failures.append(HostFailure(start, printable(row.host), printable(row.cause), row.states, repair))
    return sorted(failures, key=lambda failure: (failure.seconds, failure.host, failure.cause))


def _paired(rows: list[HostFailure], hints: Hints) -> Paired:
    """Join the start and end rows of failures, unless the rows carry their own end or repair time."""
    needs_no_ends = hints.columns.state == () or any(row.repair_seconds is not None for row in rows)
    if not rows or (needs_no_ends and not hints.ends):
        return Paired(rows)
    found = paired(rows, listed(hints.ends))
    if hints.ends and not found.ends:
        remedy = "name the column that has it in failures.trace_columns.state"
        raise ScheduleError(f"no row has the state {shown(hints.ends)} of failures.trace_ends; {remedy}")
    return found


def _without_repeats(failures: Sequence[HostFailure]) -> list[HostFailure]:
    """Merge the rows that report the same failure of a host, and keep the worst effect among them.

    Merging is needed because a host that is out for repair may repeat its error for hours. A row that has its
    own repair time counts as a new failure, unless it is an exact copy of the host's previous one.
    """
    severity = list(EFFECTS).index
    newest: dict[str, tuple[int, float]] = {}  # by host: its index in ``kept``, and its last row's time
    kept: list[HostFailure] = []
    for row in failures:
        index, last_seconds = newest.get(row.host, (-1, 0.0))
        before = kept[index] if index >= 0 and row.host else None
        if before is None:
            repeats = False
        elif row.repair_seconds is not None:
            repeats = row == before
        else:
            since = last_seconds if before.effect in NEED_REPAIR else before.seconds
            repeats = row.seconds - since < SAME_FAILURE_SECONDS
        if not repeats:
            index = len(kept)
            kept.append(row)
        elif severity(row.effect) > severity(kept[index].effect):
            kept[index] = replace(kept[index], cause=row.cause, effect=row.effect)
        newest[row.host] = (index, row.seconds)
    return kept


def _numbered(failures: Sequence[HostFailure], cluster_hosts: int) -> tuple[Event, ...]:
    """Return the failures as events with numbered hosts. A failure that names no host gets a new one, at a
    random place among the others."""
    named = sorted({failure.host for failure in failures if failure.host}, key=_natural)
    rng = Random(0)
    spread = {host: number / len(named) for number, host in enumerate(named)}
    places = [spread[failure.host] if failure.host else rng.random() for failure in failures]
    numbers = {place: number for number, place in enumerate(sorted(set(places)))}
    if all(failure.host for failure in failures) and (own := _own_numbers(named, cluster_hosts)):
        numbers = dict(zip(spread.values(), own, strict=True))
    begin = failures[0].seconds
    return tuple(
        Event(round(each.seconds - begin, 3), numbers[place], each.cause, each.effect, each.repair_seconds)
        for each, place in zip(failures, places, strict=True)
    )


def _own_numbers(names: Sequence[str], cluster_hosts: int) -> list[int]:
    """Number the sorted hosts by the digits in their names (gpu017), counting from the first host. That
    leaves gaps for hosts that never failed. Return [] if the names give no numbers that fit the cluster."""
    parts = [re.fullmatch(r"(.*?)(\d{1,9})(\D*)", name) for name in names]
    if len({part and (part[1], part[3]) for part in parts}) > 1:
        return []
    numbers = [int(part[2]) for part in parts if part]
    if len(set(numbers)) < len(names) or numbers[-1] - numbers[0] >= cluster_hosts:
        return []
    return [number - numbers[0] for number in numbers]


def _natural(name: str) -> list[tuple[int, str]]:
    """Return a sort key with which node9 stands before node10."""
    return [
        *((int(part), "") if part.isdecimal() else (-1, part) for part in re.split(r"(\d+)", name)),
        (-2, name),
    ]


def _used_columns(log: _Log, pairs: Paired) -> dict[str, list[str]]:
    """Return the names of the table's columns that were read, by role ("time", "host" ...). The role "state"
    lists only the column that marked the ends of failures."""
    if log.kind != "table":
        return {}
    state = (
        [*log.columns["state"], *log.columns["cause"]][pairs.state : pairs.state + 1] if pairs.ends else []
    )
    return {role: names for role, names in (log.columns | {"state": state}).items() if names}

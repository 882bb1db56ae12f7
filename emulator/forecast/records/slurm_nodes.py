"""Reads Slurm's own records of failed nodes: the controller's log, and what ``sacctmgr show event`` prints.

Both have several rows for one outage, as when a silent node is later drained for its repair.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace

from faultinject.errors import ScheduleError, shown

from .columns import NOT_NAMED
from .log_lines import date_in, with_times
from .repairs import OPEN_SECONDS, HostFailure, Paired
from .rows import Row

LOG, EVENTS = "slurmctld.log", "sacctmgr events"
LOG_COMMAND = "LogTimeFormat=iso8601_ms, or journalctl -u slurmctld -o short-iso"
EVENTS_COMMAND = "sacctmgr -P show event Start=2026-01-01"
TABLE = (
    frozenset(("nodename", "node name")),
    frozenset(("timestart", "time start")),
    frozenset(("state", "reason")),
)
# What a line of the log says of its nodes. One that responds again may still await an operator's resume.
OUT, RESPONDS, IN_SERVICE = "out", "responds", "in service"
SILENT, REBOOTED = "Not responding", "Node unexpectedly rebooted"  # as sacctmgr gives these reasons
SEAM_SECONDS = 60.0  # A node that is out again this soon has not been back.

_FAILED = r"(?:DOWN|DRAIN|DRNG|FAIL|INVAL)"
FAILED_STATE = re.compile(rf"{_FAILED}[A-Z]*\W?")
_FAILED_FLAG = re.compile(rf"\+{_FAILED}")
# Slurm also records nodes that are powered down, reserved, rebooted on request, or not installed yet.
_HEALTHY = re.compile(r"IDLE|ALLOC|MIX|COMP|RES|PL[AN]|POW|CLOUD|EXT|FUT|MAINT|BOOT|REBOOT|CANC|BLOCK")
_LINES = tuple(
    (re.compile(pattern), state, cause)
    for pattern, state, cause in (
        (r"Nodes (\S+) not responding, setting DOWN", OUT, SILENT),
        (r"Node (\S+) unexpectedly rebooted", OUT, REBOOTED),
        (r"node (\S+) not resumed by ResumeTimeout", OUT, "ResumeTimeout reached"),
        (rf"[Nn]ode (\S+) state (?:set )?to {_FAILED}\S*(?: with reason:(.*))?", OUT, ""),
        (r"(?:on failed|Removing failed|due to failure of) node (\S+)", OUT, NOT_NAMED),
        (r"Node (\S+) now responding", RESPONDS, RESPONDS),
        (
            r"[Nn]ode (\S+) (?:returned to service|state set to (?:IDLE|ALLOC|MIX|COMP))",
            IN_SERVICE,
            IN_SERVICE,
        ),
    )
)
_REASON = re.compile(r"node (\S+) reason set to: (.*)")
_CONTROLLER = re.compile(r"slurmctld|\] (?:sched|_job_complete|_slurm_rpc_\w+): ")
_LISTED = re.compile(r"(?:[^,\[]|\[[^\]]*\])+")  # an item of "alpha,gpu[1,3]"


def is_log(text: str) -> bool:
    return any(pattern.search(text) for pattern in (_CONTROLLER, *(line[0] for line in _LINES)))


def log_rows(text: str) -> list[Row]:
    """Return the rows of the controller's log. Only those on the failure or return of nodes have a cause, and
    their host may be a range. Raises ScheduleError."""
    rows = []
    dates = {}
    reasons: dict[str, str] = {}  # The reason stands in a line of its own, before the new state.
    for number, line in enumerate(text.split("\n"), 1):
        for pattern, state, cause in _LINES if "ode" in line else ():
            if found := pattern.search(line):
                dates[number] = date_in(line, found.start(), number, LOG_COMMAND)
                cause = cause or (found[2] or reasons.pop(found[1], "")).strip() or NOT_NAMED
                rows += [
                    Row(number, "", hosts, cause, states=(state,)) for hosts in _LISTED.findall(found[1])
                ]
                break
        else:
            if found := _REASON.search(line):
                reasons[found[1]] = found[2]
            rows += [Row(number, "", "", "")] if line.strip() else []
    return with_times(rows, dates, LOG_COMMAND)


def event_rows(rows: Sequence[Row]) -> Iterator[Row]:
    """Take the cause from those ``rows`` of sacctmgr that are about the cluster's size, or about a healthy
    node. Raises ScheduleError."""
    for row in rows:
        if row.host.endswith("+"):
            raise ScheduleError(
                f"line {row.line}: the name {shown(row.host)} is cut off; run {EVENTS_COMMAND}"
            )
        # A flag may follow the state, as in IDLE+DRAIN.
        is_healthy = any(_HEALTHY.match(state) and not _FAILED_FLAG.search(state) for state in row.states)
        has_failed = row.host and not is_healthy
        yield row._replace(cause=row.cause if has_failed else "", states=(OUT,))


def outages(rows: Sequence[HostFailure]) -> Paired:
    """Merge the ``rows``, which are sorted by time, into one failure for each time that a node was out."""
    if all(row.states == (OUT,) and row.repair_seconds is None for row in rows):
        return Paired(list(rows))  # The returns were left out, so no outage is known to last.
    failures: list[HostFailure] = []
    newest: dict[str, int] = {}  # The place in ``failures`` of each node that is not in service again.
    for row in rows:
        place = newest.get(row.host)
        if row.states == (OUT,):
            if place is not None and _continues(failures[place], row):
                failures[place] = _joined(failures[place], row)
            else:
                newest[row.host] = len(failures)
                failures.append(row)
        elif place is not None:
            if row.states == (IN_SERVICE,) or failures[place].repair_seconds is None:
                out_seconds = row.seconds - failures[place].seconds
                failures[place] = replace(failures[place], repair_seconds=out_seconds)
            if row.states == (IN_SERVICE,):
                del newest[row.host]
    for place in newest.values():
        left_seconds = rows[-1].seconds - failures[place].seconds
        if failures[place].repair_seconds is None and left_seconds > OPEN_SECONDS:
            failures[place] = replace(failures[place], repair_seconds=left_seconds)
    ends = sum(row.states != (OUT,) for row in rows)
    return Paired(failures, ends, merged=len(rows) - ends - len(failures))


def _continues(outage: HostFailure, row: HostFailure) -> bool:
    since_s = row.seconds - outage.seconds
    if outage.repair_seconds is not None:
        return since_s <= outage.repair_seconds + SEAM_SECONDS
    # Slurm sets only a node down that is up. So the return between two such lines is missing from the log.
    return since_s <= SEAM_SECONDS or not row.cause == outage.cause == SILENT


def _joined(outage: HostFailure, row: HostFailure) -> HostFailure:
    seconds = None
    if row.repair_seconds is not None:
        seconds = max(outage.repair_seconds or 0.0, row.seconds + row.repair_seconds - outage.seconds)
    cause = row.cause if outage.cause == NOT_NAMED else outage.cause
    return replace(outage, cause=cause, repair_seconds=seconds)

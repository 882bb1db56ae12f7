"""Reads the Xid errors of NVIDIA's driver from a kernel log: syslog, ``journalctl -k`` or ``dmesg -T``."""

from __future__ import annotations

import re
from datetime import UTC, datetime

from ..errors import ScheduleError, shown
from .rows import Row

COMMAND = "journalctl -k -o short-iso, or dmesg -T"
ONE_HOST = "the log's host"  # The output of dmesg names no host.
LEAP_YEAR = 1972  # Dates without a year are put here, where February 29 exists and no date is shown.
MOST_PREFIX = 300  # characters of a line before the driver's message

_XID = re.compile(r"(?:NVRM: Xid|nvidia-nvswitch\d*: SXid) ?(?:\([^)]{0,80}\))?:? (\d+)")
_CLOCK = r"\d\d:\d\d:\d\d(?:[.,]\d+)?"
_DATED = re.compile(
    rf"\d{{4}}-\d\d-\d\d[T ]{_CLOCK}(?:Z|[+-]\d\d:?\d\d| UTC)?|[A-Z][a-z]{{2}} +\d\d? {_CLOCK} \d{{4}}\b"
    r"|^\d{10}\.\d+"
)
_YEARLESS = re.compile(r"([A-Z][a-z]{2} +\d\d? \d\d:\d\d:\d\d)(?:\.\d+)?")
_SYSLOG_HOST = re.compile(r" +([\w.-]+) +(?:kernel\b|-)")
_PREFIXED_HOST = re.compile(r"([\w./-]+): ?")  # as pdsh, clush and grep write it


def is_kernel_log(text: str) -> bool:
    """Tell whether the text has an Xid line."""
    return _XID.search(text) is not None


def rows_of(text: str) -> list[Row]:
    """Return a row for each line; only Xid lines have a cause. Raises ScheduleError if one has no date."""
    rows = []
    yearless: dict[int, datetime] = {}
    for number, line in enumerate(text.split("\n"), 1):
        xid = _XID.search(line)
        if xid is None:
            rows += [Row(number, "", "", "")] if line.strip() else []
            continue
        prefix = line[: min(xid.start(), MOST_PREFIX)]
        dated = _DATED.search(prefix)
        time = dated or _YEARLESS.search(prefix)
        if time is None:
            raise ScheduleError(f"line {number}: {shown(line)} has no date; save the log with {COMMAND}")
        if dated is None:
            yearless[len(rows)] = _in_leap_year(time[1], number)
        host = _SYSLOG_HOST.match(prefix, time.end()) or _PREFIXED_HOST.match(prefix[: time.start()])
        name = "SXid" if "SXid" in xid[0] else "Xid"
        rows.append(Row(number, time[0].replace(",", "."), host[1] if host else ONE_HOST, f"{name} {xid[1]}"))
    if yearless and len(yearless) < sum(bool(row.cause) for row in rows):
        line_number = rows[min(yearless)].line
        raise ScheduleError(
            f"line {line_number}: its date has no year, and others have; save all with {COMMAND}"
        )
    for index, moment in _with_years(yearless).items():
        rows[index] = rows[index]._replace(time=moment.isoformat())
    return rows


def _in_leap_year(text: str, line: int) -> datetime:
    try:
        return datetime.strptime(f"{LEAP_YEAR} {text}", "%Y %b %d %H:%M:%S").replace(tzinfo=UTC)
    except ValueError:
        raise ScheduleError(f"line {line}: {shown(text)} is no date; save the log with {COMMAND}") from None


def _with_years(moments: dict[int, datetime]) -> dict[int, datetime]:
    """Choose years for dates that lack them, so that the log spans the shortest possible period.

    This is the pessimistic choice, since it gives the highest failure rate. With the dates arranged on a
    circle of one year, the log is taken to begin after the longest gap between them.
    """
    ordered = sorted(moments.values())
    year = datetime(LEAP_YEAR + 1, 1, 1) - datetime(LEAP_YEAR, 1, 1)
    pauses = [((moment - ordered[n - 1]) % year, moment) for n, moment in enumerate(ordered)]
    first = max(pauses)[1] if pauses else None
    return {n: moment - year if first and moment >= first else moment for n, moment in moments.items()}

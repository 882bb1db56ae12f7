"""Finds the dates of a text log's lines, as syslog, journalctl, dmesg and Slurm write them."""

import re
from collections.abc import Mapping
from datetime import UTC, datetime

from faultinject.errors import ScheduleError, shown

from .rows import Row

LEAP_YEAR = 1972  # Dates without a year are put here, where February 29 exists and no date is shown.
MOST_PREFIX = 300  # characters of a line before its message

_CLOCK = r"\d\d:\d\d:\d\d(?:[.,]\d+)?"
_DATED = re.compile(
    rf"\d{{4}}-\d\d-\d\d[T ]{_CLOCK}(?:Z|[+-]\d\d:?\d\d| UTC)?|^\d{{10}}\.\d+"
    r"|[A-Z][a-z]{2} +\d\d? \d\d:\d\d:\d\d(?!\.\d{6} \d{4} )(?:[.,]\d+)? \d{4}\b"  # not Slurm's process id
)
_YEARLESS = re.compile(r"([A-Z][a-z]{2} +\d\d? \d\d:\d\d:\d\d)(?:\.\d+)?")


def date_in(line: str, end: int, number: int, command: str) -> re.Match[str]:
    """Find the date before the place ``end`` of line ``number``. Raises ScheduleError if there is none."""
    prefix = line[: min(end, MOST_PREFIX)]
    if found := _DATED.search(prefix) or _YEARLESS.search(prefix):
        return found
    raise ScheduleError(f"line {number}: {shown(line)} has no date; save the log with {command}")


def with_times(rows: list[Row], dates: Mapping[int, re.Match[str]], command: str) -> list[Row]:
    """Give ``rows`` the ``dates`` of their lines, as text with a year. Raises ScheduleError."""
    yearless = {
        line: _in_leap_year(date[1], line, command) for line, date in dates.items() if date.re is _YEARLESS
    }
    if 0 < len(yearless) < len(dates):
        what = "its date has no year, and others have"
        raise ScheduleError(f"line {min(yearless)}: {what}; save all with {command}")
    times = {line: date[0].replace(",", ".") for line, date in dates.items()}
    times |= {line: moment.isoformat() for line, moment in _with_years(yearless).items()}
    return [row._replace(time=times.get(row.line, "")) for row in rows]


def _in_leap_year(text: str, line: int, command: str) -> datetime:
    try:
        return datetime.strptime(f"{LEAP_YEAR} {text}", "%Y %b %d %H:%M:%S").replace(tzinfo=UTC)
    except ValueError:
        raise ScheduleError(f"line {line}: {shown(text)} is no date; save the log with {command}") from None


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

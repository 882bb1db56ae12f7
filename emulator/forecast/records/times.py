"""Parses a log's column of times. It reads the column as a whole, since one cell does not show its unit.

It accepts most date formats, Unix timestamps in seconds to nanoseconds, and spreadsheet serial dates. An
ambiguous column is an error, because only its author knows what it means.
"""

import contextlib
import math
import re
from collections.abc import Callable, Sequence
from datetime import UTC, date, datetime, timedelta
from functools import lru_cache
from typing import NamedTuple, TypeAlias

from faultinject.errors import ScheduleError, shown

DAY = 86_400.0
UNITS = {
    "nanoseconds": 1e-9, "microseconds": 1e-6, "milliseconds": 1e-3, "seconds": 1.0, "minutes": 60.0,
    "hours": 3600.0, "days": DAY,
}  # fmt: skip
DAY_FIRST, MONTH_FIRST = "day first", "month first"

Cell: TypeAlias = tuple[int, str]  # (line of the file, text)

UNIT_SIGNS = {
    "ns": "nanoseconds", "us": "microseconds", "µs": "microseconds", "ms": "milliseconds",
    "msec": "milliseconds", "s": "seconds", "sec": "seconds", "secs": "seconds", "min": "minutes",
    "mins": "minutes", "h": "hours", "hrs": "hours", "hr": "hours", "d": "days",
}  # fmt: skip
# Least sizes of a time since 1970 (from 1973 on) in the unit; smaller numbers are no dates.
_SINCE_1970 = ((1e17, "nanoseconds"), (1e14, "microseconds"), (1e11, "milliseconds"), (1e8, "seconds"))
_SERIAL = (36_526.0, 62_000.0)  # days since 1900 of the years 2000 to 2069
_SERIAL_DAYS = 3660.0  # a record of days spans less
_SERIAL_1970 = 25_569.0  # the number that spreadsheets give to January 1, 1970
# Bare numbers count as seconds only if the time between rows is then plausible.
_PLAUSIBLE_GAP_SECONDS = (60.0, 7 * DAY)
_MOST_SECONDS = 1e12
_NONE = frozenset(("", "-", "--", "unknown", "none", "null", "n/a", "na", "nat", "<unset>", "<unknown>"))
_ABOUT = "write seconds, or as 2026-01-31T12:00:00"

_MONTHS = "jan feb mar apr may jun jul aug sep oct nov dec".split()
_WEEKDAY = re.compile(r"^(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*[.,]?\s+", re.IGNORECASE)
_CLOCK = re.compile(
    r"(?P<h>\d{1,2}):(?P<m>\d\d)(?::(?P<s>\d\d)(?:[.,](?P<f>\d+))?)?\s*(?P<half>[ap]\.?m\.?)?"
    r"\s*(?:(?P<offset>[+-]\d\d:?(?:\d\d)?)|\(?(?P<zone>[A-Za-z]{1,5})\)?)?",
    re.IGNORECASE,
)
_YEAR_FIRST = re.compile(r"(\d{4})[-/. ](\d{1,2})[-/. ](\d{1,2})\.?")
_YEAR_LAST = re.compile(r"(\d{1,2})([-/.])(\d{1,2})\2(\d{4}|\d\d)")
_NAMED = (
    re.compile(r"(?i)(?P<d>\d{1,2})(?:st|nd|rd|th)?[- .]*(?P<month>[a-z]{3,9})\.?[- ,]*(?P<y>\d{4})"),
    re.compile(r"(?i)(?P<month>[a-z]{3,9})\.?[- ]*(?P<d>\d{1,2})(?:st|nd|rd|th)?[- ,]*(?P<y>\d{4})"),
    re.compile(r"(?i)(?P<y>\d{4})[- ]*(?P<month>[a-z]{3,9})\.?[- ]*(?P<d>\d{1,2})"),
)  # fmt: skip
# Offsets in hours. Only the time between rows counts, so of a name with several meanings any one will do.
_ZONES = {
    "z": 0, "ut": 0, "utc": 0, "gmt": 0, "wet": 0, "west": 1, "bst": 1, "cet": 1, "cest": 2, "mez": 1,
    "mesz": 2, "eet": 2, "eest": 3, "est": -5, "edt": -4, "cst": -6, "cdt": -5, "mst": -7, "mdt": -6,
    "pst": -8, "pdt": -7, "ist": 5.5, "jst": 9, "kst": 9, "sgt": 8, "hkt": 8, "aest": 10, "aedt": 11,
}  # fmt: skip


class _Moment(NamedTuple):
    """A date whose day and month, ``first`` and ``second``, may stand in either order."""

    seconds: float  # of the day, and of what the zone adds
    year: int
    first: int
    second: int


def unit_in(name: str) -> str:
    """Return the unit in a column name such as "time (ms)", or "" if it has none."""
    for word in re.findall(r"[a-zµ]+", name.lower()):
        if word in UNITS or word in UNIT_SIGNS:
            return str(UNIT_SIGNS.get(word, word))
    return ""


def read_times(cells: Sequence[Cell], said: str = "", name: str = "time") -> list[float | None]:
    """Return the time of each cell in seconds since a common origin, or None for a cell without a time.

    ``said`` is the unit or date order in ``failures.trace_times``. The column's ``name`` may contain
    a unit. Raises ScheduleError, whose message begins with the line.
    """
    if cells and cells[0][1].lower() in (*UNITS, *UNIT_SIGNS):  # a row of units below the names
        said, cells = said or unit_in(cells[0][1]), [(cells[0][0], ""), *cells[1:]]
    if (said or unit_in(name)) not in UNITS:
        cells = _with_compact_dates_spelt(cells)
    mark = _thousands([text for _, text in cells if "," in text])
    if mark:
        cells = [(line, text.replace(mark, "")) for line, text in cells]
    found = [None if text.lower() in _NONE else _one(text, line) for line, text in cells]
    numbers = [value for value in found if isinstance(value, float)]
    dates = [value for value in found if isinstance(value, _Moment)]
    first = {
        type(value): cell for cell, value in reversed(list(zip(cells, found, strict=True)))
    }  # of each type
    if numbers and (dates or datetime in first):
        line, text = first[float]
        raise ScheduleError(f"line {line}: time {shown(text)} is a number, and others are dates; {_ABOUT}")
    factor = _factor(numbers, said or unit_in(name), first[float], name) if numbers else 1.0
    order = _order(dates, said, first[_Moment]) if dates else _day_first
    if factor == DAY and _SERIAL[0] <= min(numbers) and max(numbers) <= _SERIAL[1]:
        found = [value - _SERIAL_1970 if isinstance(value, float) else value for value in found]
    seconds = [_as_seconds(value, factor, order) for value in found]
    for (line, text), value in zip(cells, seconds, strict=True):
        if value is not None and abs(value) > _MOST_SECONDS:
            raise ScheduleError(f"line {line}: time {shown(text)} is too large; check failures.trace_times")
    return seconds


def _with_compact_dates_spelt(cells: Sequence[Cell]) -> Sequence[Cell]:
    """Rewrite cells such as 20260131 or 20260131120000 as ISO dates, if all times have that form. Otherwise
    return the cells unchanged, to be read as numbers."""
    if not all(re.fullmatch(r"(19|20)\d{6}(\d{6})?", text) or text.lower() in _NONE for _, text in cells):
        return cells
    return [
        (line, f"{text[:4]}-{text[4:6]}-{text[6:8]}T{text[8:] or '00'}" if text.isdigit() else text)
        for line, text in cells
    ]


def read_duration(cell: Cell, name: str) -> float | None:
    """Return the duration in ``cell`` in seconds, or None if the cell is empty.

    The unit is taken from the cell, or else from the column's ``name``. Raises ScheduleError.
    """
    line, text = cell
    if text.lower() in _NONE:
        return None
    if clock := re.fullmatch(r"(?:(\d{1,5})-)?(\d{1,5}):(\d\d):(\d\d)", text):  # Slurm puts the days first.
        return sum(
            int(count) * size for count, size in zip(clock.groups("0"), (DAY, 3600, 60, 1), strict=True)
        )
    match = re.fullmatch(r"(\d{1,12}(?:[.,]\d+)?(?:e[+-]?0?\d{1,2})?)\s*([a-zµ]*)", text.lower())
    unit = unit_in(match[2] or name) if match else ""
    if match is None or not unit:
        raise ScheduleError(
            f"line {line}: {shown(text)} in column {shown(name)} is no duration with a unit; "
            "write it as 3 h, put the unit into the header, or set failures.trace_columns: {repair: []}"
        )
    return float(match[1].replace(",", ".")) * UNITS[unit]


_Value: TypeAlias = "float | datetime | _Moment | None"


def _as_seconds(value: _Value, factor: float, order: Callable[[_Moment], float]) -> float | None:
    if isinstance(value, datetime):
        return value.timestamp()
    if isinstance(value, _Moment):
        return order(value)
    return None if value is None else value * factor


def _one(text: str, line: int) -> float | datetime | _Moment:
    """Parse one cell of a log's time column as a number or a date. Raises ScheduleError."""
    if len(text) > 100:
        raise ScheduleError(f"line {line}: time {shown(text)} does not fit; {_ABOUT}")
    with contextlib.suppress(ValueError):
        when = datetime.fromisoformat(text)
        if len(text) > 8 and not text.isdigit():
            return when if when.tzinfo else when.replace(tzinfo=UTC)
    if ":" not in text and (value := _number(text, line)) is not None:
        return value
    try:
        return _spelt(text)
    except ValueError, OverflowError:
        raise ScheduleError(f"line {line}: time {shown(text)} does not fit; {_ABOUT}") from None


def _thousands(texts: Sequence[str]) -> str:
    """Return the thousands separator, "," or ".", that a column's numbers reveal, or "" if they do not."""
    if any(re.fullmatch(r"-?\d{1,3}(,\d{3})+\.\d+|-?\d{1,3}(,\d{3}){2,}", text) for text in texts):
        return ","
    return "." if any(re.fullmatch(r"-?\d{1,3}(\.\d{3})+,\d+", text) for text in texts) else ""


def _number(cell: str, line: int) -> float | None:
    """Parse a number that may have a decimal comma, or spaces between thousands. Return None for other text.
    Raises ScheduleError for a number that cannot be used."""
    text = re.sub(r"(?<=\d)[ '’](?=\d{3}\b)", "", cell)
    if re.fullmatch(r"-?[1-9]\d{0,2},\d{3}", text):
        what = f"time {shown(cell)} could be thousands or a fraction"
        raise ScheduleError(f"line {line}: {what}; write it without a comma")
    if re.fullmatch(r"-?\d+,\d+", text):
        text = text.replace(",", ".")
    try:
        value = float(text)
    except ValueError:
        return None
    if not math.isfinite(value):
        raise ScheduleError(f"line {line}: time {shown(cell)} does not fit; write a finite number")
    digits = re.match(r"-?([\d.]+)e", text, re.IGNORECASE)
    if digits and abs(value) >= 1e8 and len(digits[1].replace(".", "")) < 9:
        remedy = "format the column as a number, and save it again"
        raise ScheduleError(f"line {line}: time {shown(cell)} was shortened by a spreadsheet; {remedy}")
    return value


def _spelt(text: str) -> datetime | _Moment:
    """Parse a date and time that is not in ISO 8601 form. Raises ValueError.

    dateutil would refuse "3. Februar 2026" and "24:00", guess a missing year, and read "UTC+2" as UTC-2.
    """
    text = _WEEKDAY.sub("", text)
    clock = _CLOCK.search(text)
    seconds = 0.0
    if clock:
        # "Jan 31 12:00:00 CET 2026", as date(1) prints it, has its year behind the clock.
        seconds, text = _of_day(clock), text[: clock.start()] + text[clock.end() :]
    day = _day(" ".join(text.split()).strip(" ,;T") if clock else text)
    if isinstance(day, date):
        return datetime(day.year, day.month, day.day, tzinfo=UTC) + timedelta(seconds=seconds)
    return _Moment(seconds, *day)


def _of_day(clock: re.Match[str]) -> float:
    hour, half = int(clock["h"]), (clock["half"] or "").lower()
    if half:
        hour = hour % 12 + (12 if half.startswith("p") else 0)
    if hour > 24 or int(clock["m"]) > 59:
        raise ValueError
    offset, zone = clock["offset"], (clock["zone"] or "").lower()
    hours = float(_ZONES.get(zone, 0))
    if offset:
        digits = offset[1:].replace(":", "").ljust(4, "0")
        hours = (int(digits[:2]) + int(digits[2:]) / 60) * (-1 if offset[0] == "-" else 1)
    if zone and zone not in _ZONES:
        raise ValueError
    fraction = float(f"0.{clock['f']}") if clock["f"] else 0.0
    return 3600 * (hour - hours) + 60 * int(clock["m"]) + int(clock["s"] or 0) + fraction


@lru_cache(maxsize=65_536)
def _day(text: str) -> date | tuple[int, int, int]:
    """Parse a date. Return (year, first, second) if day and month could be swapped. Raises ValueError."""
    if match := _YEAR_FIRST.fullmatch(text):
        return date(*map(int, match.groups()))
    if match := _YEAR_LAST.fullmatch(text):
        first, mark, second, year = int(match[1]), match[2], int(match[3]), int(match[4])
        year += 0 if year >= 100 else 2000 if year < 70 else 1900
        # No country writes the month first with points.
        return date(year, second, first) if mark == "." else (year, first, second)
    for pattern in _NAMED:
        match = pattern.fullmatch(text)
        if match and match["month"][:3].lower() in _MONTHS:
            return date(int(match["y"]), _MONTHS.index(match["month"][:3].lower()) + 1, int(match["d"]))
    raise ValueError


def _day_first(moment: _Moment) -> float:
    return _midnight(moment.year, moment.second, moment.first) + moment.seconds


def _month_first(moment: _Moment) -> float:
    return _midnight(moment.year, moment.first, moment.second) + moment.seconds


@lru_cache(maxsize=65_536)
def _midnight(year: int, month: int, day: int) -> float:
    return datetime(year, month, day, tzinfo=UTC).timestamp()


def _order(dates: Sequence[_Moment], said: str, example: Cell) -> Callable[[_Moment], float]:
    """Decide whether the day or the month comes first, and return a function that converts a date to seconds.

    The user's choice in ``said`` decides. Without one, a number above 12 must be a day. If both readings are
    still possible, the one under which the rows are in order of time wins.
    """
    line, text = example
    ways = {DAY_FIRST: _day_first, MONTH_FIRST: _month_first}
    fits = {}
    for way in [ways[said]] if said in ways else ways.values():
        with contextlib.suppress(ValueError):
            fits[way] = [way(moment) for moment in dates]
    if not fits:
        raise ScheduleError(f"line {line}: dates like {shown(text)} do not fit each other; {_ABOUT}")
    if len({tuple(each - seconds[0] for each in seconds) for seconds in fits.values()}) == 1:
        return next(iter(fits))
    in_order = [way for way, seconds in fits.items() if sorted(seconds) in (seconds, seconds[::-1])]
    if len(in_order) != 1:
        raise ScheduleError(
            f"line {line}: {shown(text)} could have the day or the month first; "
            f"set failures.trace_times to {DAY_FIRST} or {MONTH_FIRST}"
        )
    return in_order[0]


def _factor(numbers: Sequence[float], said: str, example: Cell, name: str) -> float:
    """Return the seconds per unit of ``numbers``. The unit is ``said``, which comes from the user or the
    header, or else is inferred from the numbers' size."""
    if said in UNITS:
        return UNITS[said]
    line, text = example
    low, high = min(numbers), max(numbers)
    for least, unit in _SINCE_1970:
        if low >= least:
            return UNITS[unit]
    if high >= _SINCE_1970[-1][0]:
        raise ScheduleError(f"line {line}: times from {low:g} to {high:g} have no common unit; {_ABOUT}")
    if _SERIAL[0] <= low and high <= _SERIAL[1] and 0 < high - low < _SERIAL_DAYS:
        if any(value % 1 for value in numbers):
            return DAY
        raise ScheduleError(
            f"line {line}: time {shown(text)} could be seconds, or a day as spreadsheets count them; "
            "set failures.trace_times to seconds or days"
        )
    gap = (high - low) / max(1, len(set(numbers)) - 1)
    if gap and not _PLAUSIBLE_GAP_SECONDS[0] <= gap <= _PLAUSIBLE_GAP_SECONDS[1]:
        raise ScheduleError(
            f"column {shown(name)} has numbers from {low:g} to {high:g} and no unit; "
            "set failures.trace_times to days, hours, minutes, seconds or milliseconds"
        )
    return 1.0

"""Reads tables from CSV, aligned text and JSON, and finds their header even below other lines."""

import bz2
import contextlib
import csv
import gzip
import lzma
import re
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from faultinject.errors import ScheduleError, shown
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.sizes import MOST_LOG_MIB
from ftruntime.system.files import Unpackers, check_rows, decoded, read_input

from .times import UNIT_SIGNS, UNITS

HEADER_LINES = 100  # in which the names of the columns must stand
SEPARATORS = (",", ";", "\t", "|")
MOST_LISTED = 30  # columns that a message names
MOST_COLUMNS = 1000  # of JSON objects, whose keys may all differ
_UNPACK: Unpackers = {
    b"\x1f\x8b": gzip.open,
    b"\xfd7zXZ": lzma.open,
    b"BZh": bz2.open,
}

_LIKE_JSON = re.compile(r"""[\s\[]*(?:\{\s*(?:["'}]|$)|$)""")  # unlike "[2026-01-31] text" or "{title}"

Cells = Sequence[str]


class Table(NamedTuple):
    """Holds a table's column ``names``, and the number of their ``line``. ``rows`` yields (line number,
    cells) for each other row."""

    names: list[str]
    line: int
    rows: Iterator[tuple[int, Cells]]


def text_of(path: Path) -> str:
    """Return a file's text, unpacked and decoded, with line ends and spaces normalised. Raises ScheduleError
    if it cannot be read as text."""
    try:
        check_rows(raw := read_input(path, "a log of failures", MOST_LOG_MIB, _UNPACK))
    except ConfigError as error:
        raise ScheduleError(f"{path}: {error}") from None
    except lzma.LZMAError as error:
        raise ScheduleError(f"{path}: cannot be read ({error}); check the path and the file") from None
    if raw.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
        raise ScheduleError(f"{path} is a workbook, not text; save the sheet as CSV")
    if raw[257:262] == b"ustar":
        raise ScheduleError(f"{path} is a tar archive; unpack it, and name the log in it")
    if "\0" in (text := decoded(raw))[:1000]:
        raise ScheduleError(f"{path} is not text; name a CSV file, or what sacct or kubectl printed")
    text = text.replace("\xa0", " ").replace("\u202f", " ")
    text = re.sub(r"\x1b\[[\d;]*m", "", text) if "\x1b" in text else text  # colours of a terminal
    return text if "\n" in text else text.replace("\r", "\n")


def plain(name: str) -> str:
    """Normalise a column's name by dropping case, punctuation and units: "Time (ms)" becomes "time"."""
    name = re.sub(r"[(\[（【].*", "", name.strip().lower())
    words = re.sub(r"[^\w]+|_+", " ", name).split()
    while len(words) > 1 and words[-1] in _UNIT_WORDS:
        words.pop()
    return " ".join(words)


_UNIT_WORDS = frozenset((*UNITS, *UNIT_SIGNS, "utc", "gmt", "local"))


def places_of(names: Sequence[str], wanted: str) -> list[int]:
    """Return the position of the column ``wanted``, or those of its parts if it is a nested JSON object."""
    if wanted in names:
        return [names.index(wanted)]
    plain_names = [plain(name) for name in names]
    if plain(wanted) in plain_names:
        return [plain_names.index(plain(wanted))]
    parents = (name.rpartition(".")[0] for name in names)
    return [place for place, parent in enumerate(parents) if parent and plain(parent) == plain(wanted)]


def required_places(names: Sequence[str], wanted: str, key: str) -> list[int]:
    """Return ``places_of`` a column that the job file's ``key`` names. Raises ScheduleError."""
    if not (places := places_of(names, wanted)):
        raise ScheduleError(f"failures.{key} names no column {shown(wanted)}; {column_list(names)}")
    return places


def column_list(names: Sequence[str]) -> str:
    """List a table's columns for a message."""
    more = ", ..." if len(names) > MOST_LISTED else ""
    return f"the columns are {', '.join(map(shown, names[:MOST_LISTED])) or 'missing'}{more}"


def likely_header(text: str) -> tuple[list[str], int] | None:
    """Guess a table's header for an error message, and return (column names, line number). The guess is the
    first line with the most cells. Return None if most lines after it have no such separator."""
    lines = text[: 2**20].split("\n")[:HEADER_LINES]
    split = [
        (_split(line, mark), number, mark) for number, line in enumerate(lines, 1) for mark in SEPARATORS
    ]
    names, number, separator = max(split, key=lambda found: sum(map(bool, found[0])))
    separated = [separator in line for line in lines[number - 1 :] if line.strip()]
    return (names, number) if 2 * sum(separated) > len(separated) else None


def find_table(text: str, known: Sequence[frozenset[str]]) -> Table | None:
    """Return the first table in ``text`` whose header has a name from each set of ``known``, or None.

    Titles and remarks may stand above the table. Its cells may be separated by commas, semicolons, tabs or
    bars. Its columns may also have fixed widths, if each name in the header is underlined with dashes.
    """

    def is_header(names: list[str]) -> bool:
        return all(wanted & {plain(name) for name in names} for wanted in known)

    lines = text.split("\n", HEADER_LINES + 1)
    for number, (line, after) in enumerate(pairwise([*lines, ""][: HEADER_LINES + 1]), 1):
        for separator in SEPARATORS:
            if separator in line and is_header(names := _split(line.rstrip("\r"), separator)):
                return Table(names, number, _separated("\n".join(lines[number - 1 :]), separator, number))
        if re.fullmatch(r"\s*-{2,}(\s+-+)+\s*", after):
            spans = [match.span() for match in re.finditer(r"-+", after)]
            if is_header(names := _cut(line, spans)):
                below = enumerate("\n".join(lines[number + 1 :]).splitlines(), number + 2)
                return Table(names, number, ((n, _cut(row, spans)) for n, row in below if row.strip()))
    return None


def _split(line: str, separator: str) -> list[str]:
    try:
        return [
            cell.strip() for cell in next(csv.reader([line], delimiter=separator, skipinitialspace=True), [])
        ]
    except csv.Error:
        return []


def _separated(text: str, separator: str, first: int) -> Iterator[tuple[int, Cells]]:
    """Yield the rows of a text that begins with its header, on line ``first``. Raises ScheduleError."""
    lines = re.findall(r"[^\r\n]*(?:\r\n?|\n)|.+", text)  # a StringIO takes four bytes a character
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True)
    begin = 0  # the index of the row's first line
    try:
        names = next(reader)
        begin = reader.line_num
        for cells in reader:
            if reader.line_num > begin + 1:  # A quotation mark that is left open would swallow rows.
                spanned = lines[begin : reader.line_num]
                list(csv.reader(spanned, delimiter=separator, skipinitialspace=True, strict=True))
            if any(cell.strip() for cell in cells) and cells != names:
                yield first + reader.line_num - 1, cells
            begin = reader.line_num
    except csv.Error as error:
        raise ScheduleError(f"line {first + begin}: {error}; is a quotation mark left open there?") from None


def _cut(line: str, spans: Sequence[tuple[int, int]]) -> list[str]:
    """Split a line of an aligned table into cells. ``spans`` are the character ranges of its columns."""
    edges = [spans[0][0], *(low + 1 for (_, low), _ in pairwise(spans)), max(len(line), spans[-1][1])]
    return [line[a:b].strip() for a, b in pairwise(edges)]


def objects(text: str) -> list[Any] | None:
    """Return the values of a JSON or JSON Lines text, or None for other text. Raises ScheduleError for broken
    JSON, which begins like an object or a list of objects."""
    if not text.lstrip().startswith(("{", "[")):
        return None
    try:
        try:
            found = msgspec.json.decode(text)
            return found if isinstance(found, list) else [found]
        except msgspec.DecodeError as error:
            with contextlib.suppress(msgspec.DecodeError):
                return [msgspec.json.decode(line) for line in text.split("\n") if line.strip()]
            if not _LIKE_JSON.match(text):
                return None
            raise ScheduleError(f"is no JSON: {error}; save it again") from None
    except RecursionError:
        raise ScheduleError("its JSON is nested too deeply; save a flat list of objects") from None


def table_of(objects: Sequence[dict[str, Any]]) -> Table:
    """Turn JSON objects into a table, with a numbered row for each. A nested key is named "outer.inner"."""
    rows = [dict(_flattened(each, "", 3)) for each in objects]
    names = list(dict.fromkeys(name for row in rows for name in row))
    if len(names) > MOST_COLUMNS:
        raise ScheduleError(f"its objects have {len(names):,} different keys; save a list of like objects")
    return Table(names, 0, ((n, [row.get(name, "") for name in names]) for n, row in enumerate(rows, 1)))


def _flattened(value: dict[str, Any], prefix: str, depth: int) -> Iterator[tuple[str, str]]:
    for key, inner in value.items():
        if isinstance(inner, dict) and depth:
            yield from _flattened(inner, f"{prefix}{key}.", depth - 1)
        elif inner is not None:
            yield prefix + key, shown(inner) if isinstance(inner, dict | list) else str(inner)

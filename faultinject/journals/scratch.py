"""Keeps logs and indices in a temporary database, so that the memory of a check does not grow with the job.

SQLite keeps up to 32 MiB in memory. The rest goes to a file in ``TMPDIR`` or /var/tmp, which has no name.
"""

import itertools
import sqlite3
import weakref
from collections.abc import Iterable, Iterator
from typing import Any, Final, TypeAlias

from msgspec import msgpack

from faultinject.checker import Entry

SCHEMA: Final = """
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -32768;
CREATE TABLE rows (spool INTEGER, place REAL, time REAL, content BLOB);
CREATE INDEX in_order ON rows (spool, place);
CREATE TABLE facts (topic TEXT, name, content BLOB, PRIMARY KEY (topic, name)) WITHOUT ROWID;
"""


class Scratch:
    """Holds a temporary SQLite database for logs. Using it raises sqlite3.Error if the disk is full."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("", check_same_thread=False)  # any thread may collect it
        self._database.executescript(SCHEMA)
        self._numbers = itertools.count()
        weakref.finalize(self, self._database.close)

    def spool(self, entries: Iterable[Entry]) -> Spool:
        """Store ``entries`` in the database and return them as an iterable."""
        number = next(self._numbers)
        rows = ((number, 0, entry[1], msgpack.encode(entry)) for entry in entries)
        return Spool(self, number, self.run_many("INSERT INTO rows VALUES (?, ?, ?, ?)", rows))

    def by_time(self, *logs: Log) -> Spool:
        """Return the entries of all ``logs``, stably sorted by time. They are copied without decoding."""
        number = next(self._numbers)
        copy = (
            "INSERT INTO rows SELECT ?, time, time, content FROM rows WHERE spool = ? ORDER BY place, rowid"
        )
        spools = [log if isinstance(log, Spool) and log.scratch is self else self.spool(log) for log in logs]
        return Spool(self, number, self.run_many(copy, ((number, spool.number) for spool in spools)))

    def facts(self) -> Facts:
        return Facts(self, str(next(self._numbers)))

    def run(self, statement: str, *values: object) -> sqlite3.Cursor:
        return self._database.execute(statement, values)

    def run_many(self, statement: str, rows: Iterable[tuple[object, ...]]) -> int:
        return self._database.executemany(statement, rows).rowcount


class Spool:
    """Holds a log in a temporary database. Iterating gives copies, so changing an entry does not store it."""

    def __init__(self, scratch: Scratch, number: int, length: int) -> None:
        self.scratch = scratch
        self.number = number
        self._length = length

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Entry]:
        return self._entries("place, rowid")

    def __reversed__(self) -> Iterator[Entry]:
        return self._entries("place DESC, rowid DESC")

    def _entries(self, order: str) -> Iterator[Entry]:
        query = f"SELECT time, content FROM rows WHERE spool = ? ORDER BY {order}"
        for time, content in self.scratch.run(query, self.number):
            entry = msgpack.decode(content)
            entry[1] = time
            yield entry

    def set_times(self, times: Iterable[float]) -> None:
        rows = self.scratch.run("SELECT rowid FROM rows WHERE spool = ? ORDER BY place, rowid", self.number)
        changes = ((time, row) for time, (row,) in zip(times, rows, strict=True))
        self.scratch.run_many("UPDATE rows SET time = ? WHERE rowid = ?", changes)


class Facts:
    """Maps names to values in a temporary database. Only the first value added for a name is kept."""

    def __init__(self, scratch: Scratch, topic: str) -> None:
        self._scratch = scratch
        self._topic = topic

    def add(self, name: int | str, value: object) -> None:
        self._scratch.run(
            "INSERT OR IGNORE INTO facts VALUES (?, ?, ?)", self._topic, name, msgpack.encode(value)
        )

    def get(self, name: int | str, default: Any = None) -> Any:
        query = "SELECT content FROM facts WHERE topic = ? AND name = ?"
        row = self._scratch.run(query, self._topic, name).fetchone()
        return default if row is None else msgpack.decode(row[0])


Log: TypeAlias = list[Entry] | Spool


def set_times(log: Log, times: Iterable[float]) -> None:
    """Give the entries of ``log`` new times, which may be computed while the log is being read."""
    if isinstance(log, Spool):
        log.set_times(times)
        return
    for entry, time in zip(log, times, strict=True):
        entry[1] = time


def first_time(log: Log) -> float:
    return float(next(iter(log))[1])


def last_time(log: Log) -> float:
    return float(next(reversed(log))[1])

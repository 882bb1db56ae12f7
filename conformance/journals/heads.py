"""Rebuilds the history of a real job's head (design 3.2) from its store, as entries of the event log."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import msgspec

from conformance.checker import Entry
from ftruntime.log import HeadLog
from ftruntime.protocol import store as s
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Head, Status
from ftruntime.protocol.record import Record
from ftruntime.protocol.register import Lease, Register
from ftruntime.stores import history_of, where
from ftruntime.stores.query import CONNECT, Connect

Past = Iterable[tuple[float, s.Change]]


class _LatestRun:
    """Collects the head entries of a job's latest run. Earlier runs had other settings (docs/resume.md), so
    they cannot be judged by the same configuration."""

    def __init__(self) -> None:
        self._log = HeadLog(lists_checkpoints=True)
        self.entries: list[list[object]] = []

    def add(self, before: Head | None, after: Head, live: list[Record], now: float) -> None:
        if before is not None and after.epoch > before.epoch and after.status is Status.RUNNING:
            self._log = HeadLog(lists_checkpoints=True)
            first = self._log.entries(None, after, live, now)
            self.entries = [entry for entry in first if entry[0] != "register"]  # those lives are over
        else:
            self.entries += self._log.entries(before, after, live, now)


def heads_of(folder: Path) -> list[Entry]:
    """Return the head entries of the run in ``folder``, read from the write-ahead log there or from the etcd
    that the run used.

    Raises OSError, DamagedLog, Away, and ConfigError for a store that keeps no history.
    """
    if (folder / "store").exists():
        return heads(folder / "store")
    used = msgspec.json.decode((folder / CONNECT).read_bytes(), type=Connect)
    at = where(used.store)
    if at.kind != "etcd":
        raise ConfigError(f"the store at {at} keeps no history, so a job that used it cannot be judged")
    from ftruntime.stores.etcd import history

    return from_changes(history(at.endpoints, used.token.encode(), used.job))


def heads(folder: Path) -> list[Entry]:
    """Return the head entries by replaying the store's write-ahead log in ``folder``."""
    register = Register()
    run = _LatestRun()
    for carried in history_of(folder):
        before = register.head
        register.execute(carried.request, carried.time)
        if isinstance(carried.request, s.Cas):
            run.add(before, carried.request.head, _live(register), carried.time)
    return _plain(run.entries)


def from_changes(past: Past) -> list[Entry]:
    """Return the head entries by replaying all changes that a watch on the store would have delivered."""
    register = Register()
    run = _LatestRun()
    for when, change in past:
        if isinstance(change, s.RecordChanged):
            register.records[change.record.member] = change.record
        elif isinstance(change, s.HeadChanged):
            run.add(register.head, change.head, _live(register), when)
            register.head = change.head
        elif change.live:
            register.leases[change.member] = Lease(when, 0.0)
        else:
            register.leases.pop(change.member, None)
    return _plain(run.entries)


def _live(register: Register) -> list[Record]:
    return [register.records[m] for m in sorted(register.leases) if m in register.records]


def _plain(entries: list[list[object]]) -> list[Entry]:
    """Convert ``entries`` to the plain lists and dicts that reading them from a file would give."""
    return [msgspec.msgpack.decode(msgspec.msgpack.encode(entry)) for entry in entries]

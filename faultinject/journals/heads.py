"""Rebuilds the history of a real job's head (design 3.2) from its store, as entries of the event log."""

from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import itemgetter
from pathlib import Path

import msgspec

from faultinject.checker import Entry
from ftruntime.log import HeadLog
from ftruntime.protocol import store as s
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Head, Status
from ftruntime.protocol.record import Record
from ftruntime.protocol.register import Lease, Register
from ftruntime.stores import history_of, where
from ftruntime.stores.query import CONNECT, Connect
from ftruntime.system.files import read_bounded

from .scratch import Log, Scratch

Past = Iterable[tuple[float, s.Change]]
Numbered = Iterator[tuple[int, Entry]]  # entries with the numbers of their runs


class _Runs:
    """Converts changes of the head to log entries, numbered by the run (launch) of the job. Only the latest
    run can be checked against the configuration, since earlier ones had other settings
    (docs/checkpoints.md)."""

    def __init__(self) -> None:
        self._log = HeadLog(lists_checkpoints=True)
        self._number = 0
        self._registered: dict[int, int] = {}  # the newest incarnation of each replica

    def entries(self, before: Head | None, after: Head, live: list[Record], now: float) -> Numbered:
        entries: list[Entry]
        if before is not None and after.epoch == before.epoch and after.version <= before.version:
            entries = [["overwritten", now, after.version, after.epoch, after.end.step]]
        elif before is not None and after.epoch > before.epoch and after.status is Status.RUNNING:
            self._log = HeadLog(lists_checkpoints=True)
            self._number += 1
            first = self._log.entries(None, after, live, now)
            entries = [entry for entry in first if entry[0] != "register"]  # those lives are over
        elif after.epoch > (before.epoch if before else 1) and after.status is Status.RECOVERING:
            entries = self._rebuilt(before, after, live, now)
        else:
            entries = self._log.entries(before, after, live, now)
        for entry in entries:
            match entry:
                case ["register", _, int(replica), int(incarnation), *_]:
                    self._registered[replica] = incarnation
        return ((self._number, entry) for entry in entries)

    def _rebuilt(self, before: Head | None, after: Head, live: list[Record], now: float) -> list[Entry]:
        """Return the entries of a head that replicas have put into an empty or older store."""
        self._log = HeadLog(lists_checkpoints=True)
        entries: list[Entry] = self._log.entries(None, after, live, now)
        states = {each.step: each.lineage for each in after.checkpoints if each.step <= after.end.step}
        states |= {commit.step: commit.lineage for commit in after.chain}
        return [
            ["rebuilt", now, before.round if before else 1, after.round - 1, sorted(states.items())],
            *(e for e in entries if e[0] != "register" or e[3] > self._registered.get(e[2], 0)),
        ]


def heads_of(folder: Path, scratch: Scratch) -> Log:
    """Return the head entries of the run in ``folder``, read from the write-ahead log there or from the etcd
    that the run used.

    Raises OSError, DamagedLog, StoreUnavailable, and ConfigError for a store that keeps no history.
    """
    if (folder / "store").exists():
        return _latest(_replayed(folder / "store"), scratch)
    used = msgspec.json.decode(read_bounded(folder / CONNECT), type=Connect)
    at = where(used.store)
    if at.kind == "embedded":
        raise ConfigError(
            f"the log of the store at {at} is needed too: copy its folder to {folder / 'store'}"
        )
    if at.kind != "etcd":
        raise ConfigError(f"the store at {at} keeps no history, so a job that used it cannot be judged")
    from ftruntime.stores.etcd import history

    return _latest(_watched(history(at.endpoints, used.token.encode(), used.job)), scratch)


def _latest(numbered: Numbered, scratch: Scratch) -> Log:
    latest: Log = []
    for _, run in groupby(numbered, itemgetter(0)):
        latest = scratch.spool(entry for _, entry in run)
    return latest


def _replayed(folder: Path) -> Numbered:
    register = Register()
    runs = _Runs()
    for carried in history_of(folder):
        before = register.head
        register.execute(carried.request, carried.time)
        register.changes.clear()
        if isinstance(carried.request, s.Cas):
            yield from runs.entries(before, carried.request.head, register.leased_records(), carried.time)


def _watched(past: Past) -> Numbered:
    register = Register()
    runs = _Runs()
    for when, change in past:
        if isinstance(change, s.RecordChanged):
            register.records[change.record.member] = change.record
        elif isinstance(change, s.HeadChanged):
            yield from runs.entries(register.head, change.head, register.leased_records(), when)
            register.head = change.head
        elif change.live:
            register.leases[change.member] = Lease(when, 0.0)
        else:
            register.leases.pop(change.member, None)

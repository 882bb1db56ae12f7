"""Records each host's failures and exclusion in the run's folder, so that they outlive nodes and launchers.

    excluded by  when                                  until an operator readmits it, or
    -----------  ------------------------------------  -----------------------------------------
    hardware     a rank reports a broken GPU           its check has failed, and then passes
    failures     a replica keeps failing only there    ``fthsdp node`` is started there again
    check        its check command fails               the check passes
    operator     ``fthsdp tell`` says so

Each host with a failure has one file. The launcher and ``fthsdp tell`` both write them.
"""

import contextlib
import time
from functools import partial
from pathlib import Path
from typing import Final, Literal
from urllib.parse import quote, unquote

import msgspec
from msgspec.structs import replace

from ftruntime.checkpoints.catalogue import durable
from ftruntime.checkpoints.stalled_disk import RUN_FOLDER
from ftruntime.observe import say, short
from ftruntime.system.formats import refusal_of_json

FORMAT: Final = 1
FOLDER: Final = "hosts"
JOINED: Final = "joined.txt"  # the names of all hosts that have joined, one on each line
Version = tuple[int, int]  # of a file: its inode and the time of its last change
Excluder = Literal["", "hardware", "failures", "check", "operator"]
RETURNS: Final = {
    "hardware": "`fthsdp tell` admits it",
    "failures": "`fthsdp node` is started there again",
    "check": "its check passes",
    "operator": "`fthsdp tell` admits it",
}


class HostRecord(msgspec.Struct, frozen=True):
    """Records the failures blamed on one host, and whether the host is excluded from the job.

    node:       the name of the ``fthsdp node`` process that ran on the host when the record last changed
    failed_at:  the Unix time of the last failure, which ``cause`` describes
    suspect:    whether it is chosen last, since ranks have hung, computed wrongly or often crashed there
    reason:     why it is excluded
    """

    node: str = ""
    failures: int = 0
    failed_at: float = 0.0
    cause: str = ""
    suspect: bool = False
    excluded_by: Excluder = ""
    reason: str = ""
    format: int = FORMAT


CLEAN: Final = HostRecord()


class HostRecords:
    """Reads, caches and writes each host's failure history in the run's ``folder``; ``refresh`` reloads it. A
    launcher must survive a full or stalled disk, so only ``write`` raises errors or waits for long."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder / FOLDER
        self.all: dict[str, HostRecord] = {}
        self._versions: dict[str, Version] = {}
        self._joined: list[str] = []  # not stored yet
        with contextlib.suppress(OSError):
            self._take(self._read_changed())

    def __getitem__(self, host: str) -> HostRecord:
        return self.all.get(host, CLEAN)

    def refresh(self, *hosts: str) -> None:
        """Reload the changed records of ``hosts``, or of all hosts. A read error keeps the cached records."""
        with contextlib.suppress(OSError):
            self._take(RUN_FOLDER.unless_stalled(partial(self._read_changed, *hosts)))

    def write(self, host: str, **changes: object) -> None:
        """Apply an operator's ``changes`` to a host's record, and wait for the write. Raises OSError."""
        self._take(self._read_changed(host))
        self.all[host] = replace(self[host], **changes)
        self._store(host, self.all[host])

    def note(self, host: str, **changes: object) -> None:
        """Apply the launcher's ``changes`` to a host's record. A full or stalled disk only gives a
        warning."""
        self.refresh(host)
        self.all[host] = replace(self[host], **changes)
        try:
            RUN_FOLDER.sooner_or_later(partial(self._store, host, self.all[host]))
        except OSError as error:
            say(f"the record of host {host} may end with this launcher: {error}")

    def failed(self, host: str, node: str, cause: str, suspect: bool) -> None:
        """Count a failure against ``host``. A ``suspect`` host is chosen last until it is readmitted."""
        self.refresh(host)
        before = self[host]
        self.note(
            host,
            node=node,
            failures=before.failures + 1,
            failed_at=time.time(),
            cause=short(cause),
            suspect=suspect or before.suspect,
        )

    def withdraw(self, host: str, was_suspect: bool) -> None:
        """Take back one failure that was counted against ``host``, which ``was_suspect`` before it."""
        self.refresh(host)
        record = self[host]
        if record.failures > 1:
            self.note(host, failures=record.failures - 1, suspect=record.suspect and was_suspect)
        else:
            self.note(host, failures=0, failed_at=0.0, cause="", suspect=False)

    def joined(self, host: str) -> None:
        """Note that ``host`` has joined, so that ``fthsdp tell`` can notice a misspelt name."""
        self._joined.append(host)

    def store_joined(self) -> None:
        """Store the names of the hosts that have joined since the last call, in one write."""
        hosts, self._joined = self._joined, []

        def append() -> None:
            self._folder.mkdir(exist_ok=True)
            with (self._folder / JOINED).open("a") as file:
                file.write("".join(f"{host}\n" for host in hosts))

        if hosts:
            with contextlib.suppress(OSError):
                RUN_FOLDER.sooner_or_later(append)

    def known(self) -> set[str]:
        """Return the hosts that have joined or have a record."""
        with contextlib.suppress(OSError):
            return {*self.all, *(self._folder / JOINED).read_text().splitlines()}
        return set(self.all)

    def _path(self, host: str) -> Path:
        return self._folder / f"{quote(host, safe='#')}.json"

    def _store(self, host: str, record: HostRecord) -> None:
        durable(self._path(host), msgspec.json.encode(record))

    def _read_changed(self, *hosts: str) -> list[tuple[str, Version, HostRecord]]:
        """Return the changed records of ``hosts``, or of all hosts. This modifies nothing in memory, because
        on a stalled disk it may finish long after its caller has given up."""
        changed = []
        for host in hosts or [unquote(path.stem) for path in self._folder.glob("*.json")]:
            path = self._path(host)
            with contextlib.suppress(OSError):
                found = path.stat()
                version = (found.st_ino, found.st_mtime_ns)
                if version != self._versions.get(host):
                    changed.append((host, version, _decoded(path, path.read_bytes())))
        return changed

    def _take(self, changed: list[tuple[str, Version, HostRecord]]) -> None:
        for host, version, record in changed:
            self.all[host] = record
            self._versions[host] = version


def _decoded(path: Path, content: bytes) -> HostRecord:
    """Parse a host's record. An unreadable record excludes the host, since it may have held an exclusion."""
    try:
        content = content.decode("utf-8-sig").encode()  # an operator's editor may have added the mark
        problem = refusal_of_json(content, FORMAT)
        if not problem:
            return msgspec.json.decode(content, type=HostRecord)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        problem = str(error)
    return HostRecord(excluded_by="operator", reason=short(f"{path.name} cannot be read: {problem}"))

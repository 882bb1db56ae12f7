"""Decides which launcher owns a job whose checkpoints are in an object store.

Launchers on different hosts may share no folder, and so no lock. Each one that comes with a new folder
begins the next *term*, by creating one object. One that sees a later term of its job ends, with its store.

    PLACE/launchers-KEY/TERM.json     KEY is a hash of --folder and --job

Safety does not depend on when it sees that. A new folder has a new job id, so its run has checkpoints of its
own, and its store takes no rank of an earlier term (``stores/client.py``).
"""

import contextlib
import socket
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final, Literal

import msgspec

from ftruntime.checkpoints.catalogue import checksum_of
from ftruntime.checkpoints.deadline import JOIN_S, within
from ftruntime.checkpoints.inventory import job_id_of
from ftruntime.checkpoints.jobs import job_notes, note_job
from ftruntime.checkpoints.notes import create_note, read_note, write_note
from ftruntime.protocol.errors import ConfigError
from ftruntime.wire import PeerIdentity

POLL_S: Final = 3.0
State = Literal["open", "saving", "ended"]


class TermNote(msgspec.Struct, frozen=True):
    """Describes a term. ``job_ids`` are those of its job so far. Once it has "ended", it has no ranks.

    given, given_to:  a --begin-with, and the ids that had it under a release without ``begin_with.py``
    """

    job_ids: tuple[str, ...]
    host: str
    state: State = "open"
    given: str = ""
    given_to: tuple[str, ...] = ()


class Term:
    """Begins or continues the term of the launcher in ``folder``. Raises OSError and ConfigError.

    identity:  tells nodes the term's ``number`` as its ``life``, and the job's first id as its ``lane``
    given_to:  the ids under which such a release has already had the --begin-with that is ``given`` now
    """

    def __init__(self, folder: Path, place: Path, job: str, given: str = "") -> None:
        key = checksum_of(msgspec.json.encode([str(folder.resolve()), job]))[-16:]
        self._terms = place / f"launchers-{key}"
        self.job_id = job_id_of(folder)
        stems = [file.name.removesuffix(".json") for file in self._terms.glob("*.json")]
        self.number = max((int(stem) for stem in stems if stem.isdecimal()), default=-1)
        newest = self._read(self.number)
        earlier = newest.job_ids if newest else ()
        has_run = (folder / "lives").exists()
        if self.job_id not in earlier:
            if has_run:  # it is another job, which was moved to this path or has it on another file system
                earlier = ()
            self.number += 1
            given_to = newest.given_to if newest and earlier and newest.given == given else ()
            note = TermNote((*earlier, self.job_id), socket.gethostname(), "open", given, given_to)
            create_note(self._file(self.number), note)
            newest = self._read(self.number)
        if newest is None:
            raise OSError(f"{self._file(self.number)} is missing, although it was just written")
        if newest.job_ids[-1] != self.job_id:
            raise ConfigError(
                f"a launcher on {newest.host} has taken over the job in {place}, so {folder} is out of date: "
                "to take the job back, delete that folder"
            )
        self.given_to = newest.given_to if newest.given == given else ()
        self._note = msgspec.structs.replace(newest, host=socket.gethostname(), state="open")
        if self._note != newest:
            write_note(self._file(self.number), self._note)
        notes = {} if has_run or not earlier else job_notes(place)
        if here := notes.get(self.job_id):
            for job_id in earlier:  # one may store its first run only later, and would then be another job
                if job_id in notes and notes[job_id].folder == here.folder:  # unless it has moved away
                    note_job(place, job_id, here)
        self.identity = PeerIdentity("launcher", job, life=self.number, lane=newest.job_ids[0])
        self._state: State = "open"
        self._is_closed = False
        self._wake = threading.Event()
        self._watcher: threading.Thread | None = None

    def _file(self, number: int) -> Path:
        return self._terms / f"{number}.json"

    def _read(self, number: int) -> TermNote | None:
        return read_note(self._file(number), TermNote) if number >= 0 else None

    def earlier_state(self) -> State:
        """Return the state of the term before this one, which is "open" if it cannot be read."""
        try:
            earlier = within(JOIN_S, lambda: self._read(self.number - 1))
        except OSError, ConfigError:
            return "open"
        return earlier.state if earlier else "ended"

    def earlier_written_s(self) -> float | None:
        """Return when the term before this one last wrote its note, or None if that cannot be read. While it
        is "saving" it does so every ``POLL_S``, and so shows that its launcher is alive."""
        with contextlib.suppress(OSError):
            return within(JOIN_S, lambda: self._file(self.number - 1).stat().st_mtime)
        return None

    def watch(self, superseded: Callable[[str], object]) -> None:
        """Call ``superseded``, on another thread, with the host of the next term's launcher."""
        self._watcher = threading.Thread(target=self._poll, args=(superseded,), name="ft-term", daemon=True)
        self._watcher.start()

    def announce(self, state: State) -> None:
        """Store ``state`` in the background, so that a successor knows whether to wait."""
        self._state = state
        self._wake.set()

    def close(self) -> None:
        self._is_closed = True
        self._wake.set()
        if self._watcher is not None:
            self._watcher.join(JOIN_S)

    def _poll(self, superseded: Callable[[str], object]) -> None:
        is_last, next_number = False, self.number + 1
        while not is_last:
            self._wake.wait(POLL_S)
            self._wake.clear()
            is_last = self._is_closed
            with contextlib.suppress(OSError, ConfigError):  # an outage of the storage must not end the job
                note = msgspec.structs.replace(self._note, state=self._state)
                if note != self._note or note.state == "saving":
                    write_note(self._file(self.number), note)
                    self._note = note
                if is_last or (later := self._read(next_number)) is None:
                    continue
                if self.job_id in later.job_ids:
                    superseded(later.host)
                else:
                    next_number += 1

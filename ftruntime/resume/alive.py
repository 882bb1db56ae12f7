"""Shows other starts that a job without a launcher is alive, in the file ``PLACE/alive-ID``.

Rank 0 locks that file. Where there are no locks, as in a bucket, it writes the time into it again and again.
A job that has got SIGTERM says so there, since its successor may start while it saves.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import threading
import time
from pathlib import Path
from typing import Final

from ftruntime.checkpoints.object_path import is_url
from ftruntime.limits import hang_seconds

BEAT_S: Final = 5.0
SILENT_S: Final = 30.0  # without a beat, after which a job is dead
DYING_S: Final = 2.0  # a killed process holds its lock until the kernel has cleaned it up
LOOK_S: Final = 0.2
LEAVING: Final = b"leaving"


class Sign:
    """The sign of life of the job ``job_id`` in ``place``. Its methods raise OSError."""

    def __init__(self, place: Path, job_id: str) -> None:
        self._file = place / f"alive-{job_id}"
        self._lock: int | None = None
        self._state = b""
        self._closed = threading.Event()
        self._beats: threading.Thread | None = None

    def is_free(self, trusts_requeue: bool = False) -> bool:
        """Return whether no process trains the job, and if so lock it. With ``trusts_requeue``, the last
        beat is known to be of an attempt that has ended."""
        first, began_s = self._read(), time.monotonic()
        last, changed_s = first, began_s
        while self._file.exists() and not (is_locked := self._try_lock()):
            # A beat empties the file before it writes, which must not hide that the job is leaving.
            if (now := self._read()) != last and (now or is_locked is not None):
                last, changed_s = now, time.monotonic()
            if is_locked is None:
                beat = last.partition(b" ")[0]
                is_old = beat.isdigit() and time.time() - int(beat) > 20 * SILENT_S  # clocks may differ
                if trusts_requeue or is_old or time.monotonic() - changed_s > SILENT_S:
                    break
            waited_s = time.monotonic() - began_s
            is_seen = last != first if is_locked is None else waited_s > DYING_S
            if is_seen and (LEAVING not in last or waited_s > hang_seconds()):
                return False
            time.sleep(LOOK_S)
        return True

    def hold(self) -> None:
        """Show that this process trains the job."""
        if self._lock is None and not (is_locked := self._try_lock()):
            if is_locked is False:
                raise OSError(f"another process has just taken the job, and holds {self._file}")
            self._file.write_bytes(b"%d" % time.time())
            self._beats = threading.Thread(target=self._beat, name="ft-alive", daemon=True)
            self._beats.start()
        elif self._lock is not None:
            os.ftruncate(self._lock, 0)

    def leave(self) -> None:
        self._state = LEAVING
        if self._lock is not None:
            os.pwrite(self._lock, LEAVING, 0)

    def close(self, is_held: bool) -> None:
        self._closed.set()
        if self._beats is not None:
            self._beats.join(BEAT_S)
        with contextlib.suppress(OSError):
            if is_held:
                self._file.unlink(missing_ok=True)
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def _read(self) -> bytes:
        with contextlib.suppress(FileNotFoundError):
            return self._file.read_bytes()
        return b""

    def _try_lock(self) -> bool | None:
        """Return None if there are no locks. Unlike ``flock``, this one stays with no forked worker."""
        if is_url(self._file):
            return None
        file = os.open(self._file, os.O_RDWR | os.O_CREAT, 0o644)
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(file)
            return False if error.errno in (errno.EAGAIN, errno.EACCES) else None
        self._lock = file
        return True

    def _beat(self) -> None:
        while not self._closed.wait(BEAT_S):
            with contextlib.suppress(OSError):
                self._file.write_bytes(b"%d %s" % (time.time(), self._state))

"""Shows other starts that a job is alive, in the file ``PLACE/alive-ID``.

Its launcher, or without one its rank 0, locks that file and writes a *beat* into it again and again. A free
lock proves the job's death only on the machine that has held it, since some file systems keep their locks
local, and a bucket has none. Other starts wait for the beats to end.
"""

import contextlib
import errno
import fcntl
import os
import socket
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from ftruntime.checkpoints.catalogue import durable
from ftruntime.checkpoints.deadline import request
from ftruntime.checkpoints.object_path import is_url
from ftruntime.health.limits import hang_seconds
from ftruntime.protocol.description import differing
from ftruntime.protocol.errors import ConfigError

BEAT_S: Final = 5.0
SILENT_S: Final = 30.0  # without a beat, after which a job is dead
SKEW_S: Final = 600.0  # by which the clocks of two hosts may differ
DYING_S: Final = 2.0  # a killed process holds its lock until the kernel has cleaned it up
LOOK_S: Final = 0.2


class _Beat(msgspec.Struct, frozen=True):
    """``scope`` says where the writer's lock, or without one its ``pid``, means something."""

    unix_s: float = 0.0
    scope: str = ""
    pid: int = 0
    attempts: dict[str, str] = {}
    is_leaving: bool = False  # it has got SIGTERM, so its successor waits while it saves


class Sign:
    """The sign of life of the job ``job_id`` in ``place``, for a process with these ``attempts``
    (``JobNote``). Its methods raise OSError."""

    def __init__(self, place: Path, job_id: str, attempts: Mapping[str, str] = {}) -> None:
        self._file = place / f"alive-{job_id}"
        self._attempts = dict(attempts)
        self._lock: int | None = None
        self._dead: _Beat | None = None
        self._is_leaving = False
        self._woken = threading.Event()
        self._beats: threading.Thread | None = None

    def is_free(self) -> bool:
        """Return whether no process trains the job."""
        first = last = self._read()
        began_s = changed_s = time.monotonic()
        while last is not None:
            is_locked = self._try_lock()
            has_ended = self._has_ended(last) or time.monotonic() - changed_s > SILENT_S
            self._unlock()
            if has_ended and is_locked is not False:
                self._dead = last
                return True
            waited_s = time.monotonic() - began_s
            is_seen = waited_s > DYING_S if is_locked is False else last != first
            if is_seen and (not last.is_leaving or waited_s > hang_seconds()):
                return False
            time.sleep(LOOK_S)
            if (now := self._read()) != last:
                last, changed_s = now, time.monotonic()
        return True

    def hold(self) -> None:
        """Show that this process trains the job. Raises ConfigError if another one has been quicker."""
        if self._read() not in (None, _Beat(), self._dead) or self._try_lock() is False:
            raise ConfigError(f"another process has just taken the job, and holds {self._file}: stop it")
        self._write()
        self._beats = threading.Thread(target=self._beat, name="ft-alive", daemon=True)
        self._beats.start()

    def leave(self) -> None:
        self._is_leaving = True
        self._woken.set()

    def close(self) -> None:
        """Remove the sign, if it is this process's or a dead one's."""
        beats, self._beats = self._beats, None
        self._woken.set()
        if beats is not None:
            beats.join(BEAT_S)
        with contextlib.suppress(OSError):
            if beats is not None or self._dead is not None:
                request(lambda: self._file.unlink(missing_ok=True))
        self._unlock()

    def _has_ended(self, beat: _Beat) -> bool:
        """Whether the writer of ``beat`` is known to be dead, although nobody has waited for its next one."""
        if differing(self._attempts, beat.attempts) or time.time() - beat.unix_s > SKEW_S:
            return True
        return beat.scope == self._scope() and (self._lock is not None or not _exists(beat.pid))

    def _scope(self) -> str:
        with contextlib.suppress(OSError):
            kernel = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
            if self._lock is not None:
                return f"{kernel} {os.fstat(self._lock).st_dev}"
            return f"{kernel} {socket.gethostname()} {os.readlink('/proc/self/ns/pid')}"
        return socket.gethostname()

    def _read(self) -> _Beat | None:
        """Call it without the lock, which closing any descriptor of the file would release."""
        try:
            return msgspec.json.decode(request(self._file.read_bytes), type=_Beat)
        except FileNotFoundError, NotADirectoryError:
            return None
        except msgspec.DecodeError:  # it was locked, but not yet written
            return _Beat()

    def _write(self) -> None:
        beat = _Beat(time.time(), self._scope(), os.getpid(), self._attempts, self._is_leaving)
        if (lock := self._lock) is None:
            durable(self._file, msgspec.json.encode(beat))
        else:  # in place, since the lock belongs to this file; the blanks cover a longer beat
            os.pwrite(lock, msgspec.json.encode(beat).ljust(os.fstat(lock).st_size), 0)
            os.fsync(lock)

    def _beat(self) -> None:
        while True:
            self._woken.wait(BEAT_S)
            self._woken.clear()
            if self._beats is None:
                return
            with contextlib.suppress(OSError):
                self._write()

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

    def _unlock(self) -> None:
        lock, self._lock = self._lock, None
        if lock is not None:
            os.close(lock)


def _exists(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError as error:
        return not isinstance(error, ProcessLookupError)
    return True

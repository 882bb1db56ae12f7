"""An exclusive lock on a folder: two processes writing one log would corrupt it."""

import contextlib
import errno
import fcntl
import os
import time
from pathlib import Path
from typing import Final

from ftruntime.observe import say
from ftruntime.wire import closed_in_children

LOCK: Final = "lock"
PATIENCE_S: Final = 5.0  # a killed process holds the lock until the kernel has cleaned it up
LOOK_S: Final = 0.02
NONE: Final = frozenset({errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOLCK})  # e.g. Lustre without flock


class InUse(OSError):
    """Another process has locked the folder."""


class Claim:
    """Locks ``folder`` until ``close`` or the end of the process, however it ends.

    If another process has the lock, it raises InUse, after a few seconds if it ``waits``. On a file system
    without locks, it warns and continues unlocked.
    """

    def __init__(self, folder: Path, waits: bool = True) -> None:
        self._file = os.open(folder / LOCK, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o644)
        closed_in_children(self)
        try:
            self._wait(folder, PATIENCE_S if waits else 0.0)
        except OSError:
            self.close()
            raise
        with contextlib.suppress(OSError):  # on a full disk the lock holds, but without the owner's pid
            os.ftruncate(self._file, 0)
            os.pwrite(self._file, str(os.getpid()).encode(), 0)

    def _wait(self, folder: Path, patience_s: float) -> None:
        latest = time.monotonic() + patience_s
        while True:
            try:
                return fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                if time.monotonic() >= latest:
                    owner = os.pread(self._file, 20, 0).decode() or "unknown"
                    raise InUse(
                        f"{folder} is in use by process {owner}: end that first, or name another folder"
                    ) from None
            except OSError as error:
                if error.errno not in NONE:
                    raise
                return say(
                    f"{folder} cannot be locked ({error.strerror}): see that one process at a time uses it"
                )
            time.sleep(LOOK_S)

    def close(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1


def is_claimed(folder: Path) -> bool:
    """Whether a process has locked ``folder``, as far as the file system shows that on this host."""
    try:
        with (folder / LOCK).open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False

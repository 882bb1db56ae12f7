"""Tells a loop when processes on this host have written to files, so that it need not poll them."""

import contextlib
import ctypes
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from ftruntime.wire import Loop, closed_in_children
from ftruntime.wire.loop import READ

IN_MODIFY: Final = 2
EVENTS_BYTES: Final = 1 << 16
_libc: Final = ctypes.CDLL(None, use_errno=True)


class FileChanges:
    """Calls ``changed`` once, when a watched file has been written since ``arm``. It uses inotify, which also
    works on a network file system, because the writers are on this host.

    complete:  False once a file could not be watched, for example at the user's limit of inotify instances
    """

    def __init__(self, loop: Loop, changed: Callable[[], object]) -> None:
        self._loop = loop
        self._changed = changed
        self._descriptor: int = _libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self.complete = self._descriptor >= 0
        closed_in_children(self)

    def watch(self, file: Path) -> int:
        """Watch ``file``, and return a number for ``forget``."""
        number = int(_libc.inotify_add_watch(self._descriptor, os.fsencode(file), IN_MODIFY))
        self.complete &= number >= 0
        return number

    def forget(self, number: int) -> None:
        _libc.inotify_rm_watch(self._descriptor, number)

    def arm(self) -> None:
        """Discard pending inotify events, and have the loop call ``changed`` at the next write to a file."""
        with contextlib.suppress(BlockingIOError):
            while os.read(self._descriptor, EVENTS_BYTES):
                pass
        self._loop.watch(self._descriptor, READ, self._readable)

    def disarm(self) -> None:
        self._loop.forget(self._descriptor)

    def _readable(self, mask: int) -> None:
        self.disarm()
        self._changed()

    def close(self) -> None:
        """Close the inotify descriptor. If the event loop keeps running, call ``disarm`` first."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

"""The system calls that Python offers only through ctypes: inotify and prctl."""

import ctypes
import os
import selectors
from typing import Any, Final

from .disk import File, disk
from .files import on_disk
from .kernel import Descriptor, kernel

PR_SET_PDEATHSIG: Final = 1


class _Inotify(Descriptor):
    has_events = False

    def written(self) -> None:
        self.has_events = True
        self.notify()

    def events(self) -> int:
        return selectors.EVENT_READ if self.has_events else 0

    def read(self, count: int) -> bytes:
        self.has_events = False
        raise BlockingIOError


def _add_watch(descriptor: int, path: bytes, mask: int) -> int:
    inotify, file = kernel.process.descriptors[descriptor], disk.find(on_disk(os.fsdecode(path)))
    if not (isinstance(inotify, _Inotify) and isinstance(file, File)):
        return -1
    file.on_write = inotify.written
    return file.number


def _prctl(option: int, value: int, *more: object) -> int:
    if option == PR_SET_PDEATHSIG:
        kernel.process.parent_death_signal = value
    return 0


class _Library(ctypes.CDLL):
    def __init__(self, name: str | None, *more: Any, **named: Any) -> None:
        if name is not None and kernel.is_inside:
            raise OSError(f"{name}: a virtual host has no such library")  # or a real GPU would show
        super().__init__(name, *more, **named)
        vars(self).update(
            inotify_init1=lambda flags: _Inotify().number,
            inotify_add_watch=_add_watch,
            inotify_rm_watch=lambda descriptor, watch: 0,
            prctl=_prctl,
        )


CALLS: Final[dict[Any, dict[str, Any]]] = {ctypes: {"CDLL": _Library}}

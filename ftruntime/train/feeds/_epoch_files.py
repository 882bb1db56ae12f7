"""Refuses an epoch that overwrites a file from which rows come, before the write.

Workers and replicas begin an epoch at different times, so one would change the rows that another is reading.
It sees what Python opens in the reader's thread, and the saves of torch and safetensors.
"""

import filecmp
import io
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

import numpy as np

from ftruntime.train._torch_patches import before_saving
from ftruntime.train.membership.written_files import WATCH

from ._shared_memory import SharedWriteError, near_dataset

_MOST_FILES: Final = 64  # a file that holds the epoch is among the first that a sample opens


class EpochFiles:
    """Has the ``paths`` that a dataset has opened, and whether it only reads each. A cache or a lock is
    opened for writing too. It refuses nothing before ``guard``."""

    def __init__(self) -> None:
        self.paths: dict[str, bool] = {}
        self._is_on = self._spares_next = False
        self._refused = ""  # for good: the script may catch the error, and a second call may skip the write

    def guard(self, dataset: Any, begins_job: bool) -> None:
        """The first epoch of a new job may still renew the file of an earlier one."""
        self._is_on, self._spares_next = True, begins_job
        for one in near_dataset(dataset):
            with suppress(AttributeError, ValueError):  # it is closed, or has no file
                if (
                    type(one) in (io.BufferedReader, io.TextIOWrapper)
                    and not one.writable()
                    and one.readable()
                ):
                    self._note("open", (one.name, "r", os.O_RDONLY))
                elif type(one) is np.memmap and one.mode == "r" and one.filename:
                    self._note("open", (one.filename, "r", os.O_RDONLY))

    def reading[T](self, read: Callable[..., T], *arguments: Any) -> tuple[T, dict[str, bool]]:
        """Return ``read(*arguments)``, and ``paths`` with the files that it has opened."""
        self._check()
        with WATCH.set(self._note):
            return read(*arguments), self.paths

    @contextmanager
    def beginning(self) -> Iterator[None]:
        """Raise SharedWriteError if the block overwrites one of ``paths``. All ranks may fill a missing one.
        A file that the block writes in place and reads back counts from then on."""
        self._check()
        is_on, self._spares_next = self._is_on and not self._spares_next, False
        filled = [path for path, is_read in self.paths.items() if is_on and is_read and _has_content(path)]
        guarded, written = [f"{path}/" for path in (*filled, *map(os.path.realpath, filled))], set()

        def watch(event: str, arguments: tuple[Any, ...]) -> None:
            if path := _overwritten(event, arguments):
                written.add((event, path))
                folder, name = os.path.split(path)  # only an open follows a link at the path's end
                real = os.path.realpath(path) if event == "open" else f"{os.path.realpath(folder)}/{name}"
                names = f"{path}/", f"{real}/"
                if any(one.startswith(names) for one in guarded) and not _is_harmless(event, arguments):
                    self._refused = path
                    self._check()
            elif event == "open" and (event, _path_of(arguments[0])) in written:
                self._note(event, arguments)

        with WATCH.set(watch), before_saving(lambda file: watch("open", (file, "w", os.O_WRONLY))):
            yield
        self._check()

    def _check(self) -> None:
        if self._refused:
            raise SharedWriteError(
                f"set_epoch or the sampler overwrites {self._refused}, which the dataset reads, so one "
                "worker or rank would change the rows of another: keep the epoch in an attribute, or give "
                "each epoch its own file, and rename that into place if it is missing. If that changes no "
                'rows of another process, pass config={"same_data": False}'
            )

    def _note(self, event: str, arguments: tuple[Any, ...]) -> None:
        if len(self.paths) < _MOST_FILES and event == "open":
            if (path := _path_of(arguments[0])) and not path.endswith((".py", ".pyc")):
                self.paths[path] = self.paths.get(path, True) and not arguments[2] & os.O_ACCMODE


def _path_of(file: Any) -> str:
    with suppress(OSError, TypeError):  # the working directory is gone, or it is a descriptor
        return os.path.abspath(os.fsdecode(file))
    return ""


def _has_content(path: str) -> bool:
    with suppress(OSError, ValueError):
        return os.path.isfile(path) and os.path.getsize(path) > 0
    return False


def _overwritten(event: str, arguments: tuple[Any, ...]) -> str:
    if event != "open":
        return _path_of(arguments[1])
    writes = arguments[2] & os.O_ACCMODE and not arguments[2] & (os.O_APPEND | os.O_EXCL)
    return _path_of(arguments[0]) if writes and not os.path.isdir(arguments[0]) else ""  # as by tempfile


def _is_harmless(event: str, arguments: tuple[Any, ...]) -> bool:
    """Whether the file is named after this process, gets equal content at once, or stays as it is."""
    if re.search(rf"(?<!\d){os.getpid()}(?!\d)", _overwritten(event, arguments)):
        return True
    with suppress(OSError), WATCH.set(None):
        if event == "os.rename":
            return filecmp.cmp(arguments[0], arguments[1], shallow=False)
    return event == "os.symlink" and os.path.lexists(arguments[1])

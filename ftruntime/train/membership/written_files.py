"""Tells the files that a script writes, such as ``--metrics out.json``, from its source and settings.

Writes, and reads of settings, are seen by an audit hook, from the import of this module on. A file's time
would not do: a user may edit it while a replica starts. A missed write only makes a restart count as edited.
"""

import contextlib
import os
import sys
import zlib
from collections.abc import Callable, Collection
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Final

from ftruntime.checkpoints.catalogue import durable
from ftruntime.checkpoints.deadline import JOIN_S, within
from ftruntime.resume.experiment import SETTINGS_FILES, SETTINGS_NAME

MOST_WRITTEN: Final = 4096
# Gets the audit event and its arguments whenever its thread opens or replaces a file.
WATCH: Final = ContextVar[Callable[[str, tuple[Any, ...]], None] | None]("watch", default=None)
_written: set[str] = set()
_read: set[str] = set()
_markers: dict[str, Path] = {}  # by the file whose first write creates them


def was_written(path: Path) -> bool:
    """Return whether this process has written ``path``."""
    return os.path.abspath(path) in _written


def settings_read() -> list[Path]:
    """Return the files of settings that this process has opened, except those of libraries and caches."""
    return [Path(path) for path in list(_read) if "-packages/" not in path and "/.cache/" not in path]


def outputs_among(files: Collection[Path], markers: Path, marks: bool = True) -> list[Path]:
    """Return the ``files`` that an earlier process of the job has written while it trained. If this one
    does so and ``marks``, it leaves a hash of the file's path in the folder ``markers``."""
    marker_of = {path: markers / f"{zlib.crc32(bytes(path)):08x}" for path in files}
    _markers.update({os.path.abspath(path): marker for path, marker in marker_of.items() if marks})
    if not (present := list(filter(os.path.exists, files))):
        return []
    try:
        return within(JOIN_S, lambda: [path for path in present if marker_of[path].exists()])
    except OSError:
        return []


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event in {"open", "os.rename", "os.symlink"} and (watch := WATCH.get()):
        watch(event, arguments)
    if event == "os.rename" or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)):
        with contextlib.suppress(OSError, TypeError):  # a descriptor is no path
            path = os.path.abspath(arguments[0 if event == "open" else 1])
            is_input = path.endswith(SETTINGS_FILES) or SETTINGS_NAME.search(path)
            if is_input and len(_written) < MOST_WRITTEN:
                _written.add(path)
            if marker := _markers.pop(path, None):
                within(JOIN_S, lambda: durable(marker))
    elif event == "open" and isinstance(arguments[0], str | Path) and SETTINGS_NAME.search(str(arguments[0])):
        with contextlib.suppress(OSError):
            if len(_read) < MOST_WRITTEN:
                _read.add(os.path.abspath(arguments[0]))


sys.addaudithook(_audit)
os.register_at_fork(after_in_child=_written.clear)

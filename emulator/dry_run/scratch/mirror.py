"""Mirrors the file system in a folder, by copies of small files and symbolic links to everything else."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import itertools
import math
import os
import shutil
import tempfile
from collections.abc import Collection, Iterator
from os.path import realpath  # before hooks.py replaces it
from pathlib import Path
from typing import Final

FILE_BYTES: Final = 1 << 20  # a larger file is a link until the script writes to it
COPIED_BYTES: Final = 64 << 20  # for all small files together
FOLDER_ENTRIES: Final = 2000  # a folder with more, its subfolders' included, is a link until then
ENTRIES: Final = 10_000  # for all folders together
OPENED_ENTRIES: Final = 200_000  # for the subfolders of one that the script writes into
SCRIPTS: Final = (".py", ".sh")  # always copies, since a script finds its folder by resolving its own path
AT_FDCWD: Final = -100
RENAME_EXCHANGE: Final = 2


class Filling:
    """Recreates the content of the folder ``source`` in ``target``, and keeps what is newer there.

    A subfolder is recreated whole or not at all: ``rglob`` and ``find`` do not enter links, and would find
    only a part of a dataset.

    hidden:  the run's own folder, which the mirror leaves out
    shared:  folders that stay links
    needed:  files and folders whose parents are recreated at any size
    """

    def __init__(
        self,
        source: Path,
        target: Path,
        hidden: Path,
        shared: Collection[Path],
        needed: Collection[Path] = (),
    ) -> None:
        self._source = source
        self._target = target
        self._hidden = hidden
        self._shared = shared
        self._parents = {parent for path in (hidden, *needed) for parent in path.parents}
        self._entries = ENTRIES
        self._folder_entries = FOLDER_ENTRIES
        self._linked: list[Path] = []
        self._bytes = COPIED_BYTES
        self._is_whole = False

    def fill(self, is_whole: bool = False, entries: int | None = None) -> list[Path]:
        """Return the subfolders that are links because of their size.

        is_whole:  copy every file, except in ``.git`` and in virtual environments
        entries:   the room for subfolders, together and for each, in place of the usual limits
        """
        self._is_whole = is_whole
        if entries is not None:
            self._entries = self._folder_entries = entries
        self._fill(self._source, self._target, is_counted=is_whole)
        return self._linked

    def whole_bytes(self, limit: int) -> int:
        """Return what a whole copy would take. The count ends as soon as it exceeds ``limit``."""
        self._is_whole = True
        total = 0
        for entry in self._below(self._source):
            with contextlib.suppress(OSError):
                total += max(entry.lstat().st_size, 4096)
            if total > limit:
                break
        return total

    def _fill(self, folder: Path, target: Path, is_counted: bool) -> None:
        sizes: dict[Path, float] = {}
        for entry in self._entries_of(folder):
            if self._may_recreate(entry):
                sizes[entry] = 0 if is_counted or entry in self._parents else self._size(entry)
            else:
                self._add(entry, target / entry.name)
        for entry in sorted(sizes, key=sizes.__getitem__):  # code comes before data
            copy = target / entry.name
            if sizes[entry] > self._entries:
                link(copy, entry)
                self._linked.append(entry)
            elif not copy.is_symlink():
                self._entries -= int(sizes[entry])
                copy.mkdir(exist_ok=True)
                self._fill(entry, copy, is_counted or entry not in self._parents)
        with contextlib.suppress(OSError):  # a script may resume from the newest folder
            found = folder.stat()
            os.utime(target, ns=(found.st_atime_ns, found.st_mtime_ns))

    def _add(self, entry: Path, copy: Path) -> None:
        try:
            found = entry.lstat()
            if os.path.lexists(copy):
                if copy.is_symlink() or copy.is_dir() or copy.stat().st_mtime >= found.st_mtime:
                    return
                copy.unlink()  # the user has edited the file since a dry run in this folder was killed
            if entry.is_symlink():
                copy.symlink_to(self._destination(entry))
            elif entry.is_file() and os.access(entry, os.R_OK) and self._has_room(entry, found.st_size):
                shutil.copy2(entry, copy)
            else:
                copy.symlink_to(entry)
        except FileNotFoundError:
            pass  # a real job has just deleted it

    def _has_room(self, file: Path, size: int) -> bool:
        if self._is_whole or file.suffix in SCRIPTS:
            return True
        if size > min(FILE_BYTES, self._bytes):
            return False
        self._bytes -= size
        return True

    def _destination(self, own_link: Path) -> Path:
        """Return where the mirror of a link of the user's leads. ``latest`` must still say ``step-9``."""
        path = Path(os.path.normpath(own_link.parent / own_link.readlink()))
        return Path(os.path.relpath(path, own_link.parent)) if path.is_relative_to(self._source) else own_link

    def _may_recreate(self, entry: Path) -> bool:
        if os.path.islink(entry) or not os.path.isdir(entry) or entry in self._shared:
            return False
        if any(os.path.exists(entry / name) for name in ("pyvenv.cfg", "conda-meta")):
            return False
        is_linked = entry.name == ".git" if self._is_whole else entry.name.startswith(".")
        return entry in self._parents or not is_linked

    def _size(self, folder: Path) -> float:
        limit = min(self._folder_entries, self._entries)
        count = sum(1 for _ in itertools.islice(self._below(folder), limit + 1))
        return count if count <= limit else math.inf

    def _below(self, folder: Path) -> Iterator[Path]:
        for entry in self._entries_of(folder):
            yield entry
            if self._may_recreate(entry):
                yield from self._below(entry)

    def _entries_of(self, folder: Path) -> Iterator[Path]:
        return (entry for entry in entries(folder) if entry != self._hidden and entry.name != "__pycache__")


def entries(folder: Path) -> Iterator[Path]:
    """Yield what ``folder`` holds, or nothing if it cannot be listed."""
    with contextlib.suppress(OSError), os.scandir(folder) as found:
        yield from (folder / entry.name for entry in found)


def link(path: Path, target: Path) -> None:
    with contextlib.suppress(FileExistsError):
        path.symlink_to(target)


def make_way(root: Path, folder: Path) -> None:
    """Make real folders from ``root`` down to its mirror of ``folder``, with links to their siblings. So
    paths such as ``../../data`` work."""
    for step in reversed([folder, *folder.parents[:-1]] if folder.parents else []):
        copy = root / step.relative_to("/")
        if copy.is_symlink():
            copy.unlink()
        copy.mkdir(exist_ok=True)
        siblings = list(itertools.islice(entries(step.parent), ENTRIES + 1))
        for entry in siblings if len(siblings) <= ENTRIES else ():
            link(copy.parent / entry.name, entry)


def replace_by_folder(path: Path, hidden: Path, shared: Collection[Path], entries: int) -> list[Path]:
    """Replace the link ``path`` by a mirror of the folder to which it leads. Return the subfolders for which
    ``entries`` was too little room."""
    fresh = Path(tempfile.mkdtemp(dir=path.parent))
    linked = Filling(Path(realpath(path)), fresh, hidden, shared).fill(entries=entries)
    shutil.copymode(path, fresh)
    # The exchange is atomic, so that a rank that reads never finds the folder missing. NFS has none.
    exchange = getattr(ctypes.CDLL(None), "renameat2", None)
    if exchange and exchange(AT_FDCWD, bytes(fresh), AT_FDCWD, bytes(path), RENAME_EXCHANGE) == 0:
        fresh.unlink()
    else:
        path.unlink()
        fresh.rename(path)
    return linked


def replace_by_file(path: Path, keeps_content: bool) -> None:
    """Replace the link ``path`` by a copy of its file, or by an empty one. Raises OSError."""
    if not path.is_file():
        path.unlink()
        return
    size, disk = path.stat().st_size * keeps_content, shutil.disk_usage(path.parent)
    if size > COPIED_BYTES and disk.free - size < disk.total // 10:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))  # a real job may need that room
    descriptor, fresh = tempfile.mkstemp(dir=path.parent)
    os.close(descriptor)
    (shutil.copy2 if keeps_content else shutil.copymode)(path, fresh)
    os.replace(fresh, path)


def prune(root: Path, since_unix_s: float) -> list[Path]:
    """Delete the links, the bytecode and all that is older than ``since_unix_s``. Return the other files."""
    written = []
    for folder, folders, files in os.walk(root, topdown=False):
        for path in (Path(folder, name) for name in (*folders, *files)):
            with contextlib.suppress(OSError):
                is_old = path.is_file() and (path.stat().st_mtime < since_unix_s or path.suffix == ".pyc")
                if path.is_symlink() or is_old:
                    path.unlink()
                elif path.is_file():
                    written.append(path)
        with contextlib.suppress(OSError):
            os.rmdir(folder)
    return written

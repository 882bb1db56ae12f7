"""Implements copy-on-write for a scratch folder: a symlink is replaced by a copy before the job writes it."""

from __future__ import annotations

import ctypes
import fcntl
import os
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

AT_FDCWD: Final = -100
RENAME_EXCHANGE: Final = 2


def make_private(path: Path, run: Path, is_writable: Callable[[Path], bool], with_content: bool) -> None:
    """Replace the symlinked folders above ``path`` in ``run`` by real ones. With ``with_content``, also
    replace a symlinked file by a copy."""
    if not path.is_relative_to(run) or is_writable(path.resolve()):
        return
    lock = os.open(run, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)  # other ranks write to the same folders
        for folder in reversed(path.parents):
            if folder.is_relative_to(run) and folder.is_symlink() and folder.is_dir():
                _replace_by_folder_of_links(folder)
        if with_content and path.is_symlink() and path.is_file():
            original = path.resolve()
            path.unlink()
            shutil.copy2(original, path)
    finally:
        os.close(lock)


def _replace_by_folder_of_links(link: Path) -> None:
    fresh = Path(tempfile.mkdtemp(dir=link.parent))
    for entry in link.resolve().iterdir():
        (fresh / entry.name).symlink_to(entry)
    # The exchange is atomic, so that a rank that reads never finds the folder missing.
    exchange = getattr(ctypes.CDLL(None), "renameat2", None)
    if exchange and exchange(AT_FDCWD, bytes(fresh), AT_FDCWD, bytes(link), RENAME_EXCHANGE) == 0:
        fresh.unlink()
    else:
        link.unlink()
        fresh.rename(link)

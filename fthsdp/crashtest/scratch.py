"""The scratch folder in which a tested job runs, and the sandbox that keeps it from the user's files."""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import struct
from collections import deque
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from .records import HOME, LIBRARY_CACHES

COPIED_BYTES: Final = 1 << 20  # larger files are linked, and copied when the job writes to them
ENTRIES: Final = 2000  # beyond so many, whole folders are linked, and copied when the job writes to them
CACHE_ENTRIES: Final = 200  # the same for the user's folder of caches
CACHE_VARIABLES: Final = ("HF_HOME", "TORCH_HOME", "TRITON_CACHE_DIR")

# Landlock, the sandbox that Linux has for unprivileged processes. The calls have these numbers everywhere.
CREATE_RULESET: Final = 444
ADD_RULE: Final = 445
RESTRICT_SELF: Final = 446
PR_SET_NO_NEW_PRIVS: Final = 38
CHANGES: Final = 0b11_1111_1111_0010  # write, remove, create and move files
TRUNCATION: Final = 1 << 14  # known from version 3


def mirror(source: Path, target: Path) -> None:
    """Recreate the folder ``source`` at ``target`` from copies and symlinks. The siblings of ``source`` are
    symlinked beside ``target``, so that paths such as ``../data`` work."""
    target.mkdir(parents=True)
    siblings = _entries(source.parent)
    for entry in siblings if len(siblings) <= ENTRIES else ():
        if entry.name != target.name:
            (target.parent / entry.name).symlink_to(entry)
    _fill(target, source, ENTRIES, COPIED_BYTES)


def _fill(target: Path, source: Path, room: int, copied_bytes: int) -> None:
    """Mirror the content of ``source`` in ``target``.

    Subfolders are recreated as real folders, as long as their entries total at most ``room``. Files of up to
    ``copied_bytes`` are copied. Everything else is symlinked.
    """
    queue = deque([(_entries(source), target)])
    while queue:
        entries, folder = queue.popleft()
        for entry in entries:
            copy = folder / entry.name
            if entry.name == "__pycache__" or target.is_relative_to(entry) or copy.is_symlink():
                continue
            if _is_mirrored_folder(entry) and len(inner := _entries(entry)) <= room:
                room -= len(inner)
                copy.mkdir()
                queue.append((inner, copy))
            elif entry.is_file() and os.access(entry, os.R_OK) and entry.stat().st_size <= copied_bytes:
                shutil.copy2(entry, copy)
            else:
                copy.symlink_to(entry)


def _entries(folder: Path) -> list[Path]:
    try:
        return sorted(folder.iterdir())
    except OSError:
        return []


def _is_mirrored_folder(entry: Path) -> bool:
    if entry.name.startswith(".") or entry.is_symlink() or not entry.is_dir():
        return False
    return not os.path.exists(entry / "pyvenv.cfg")


def _user_caches() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))


def mirror_home(run: Path) -> dict[str, str]:
    """Make a home folder in ``run`` that mirrors the user's. Return the environment variables that select it.

    Some trainers keep their checkpoints in ``~/.cache``, so the job gets its own mirror of that folder. The
    caches of libraries are links to the user's real ones.
    """
    home = run / HOME
    caches = home / ".cache"
    caches.mkdir(parents=True)
    for entry in _entries(Path(os.path.expanduser("~"))):
        if entry.name != caches.name:
            (home / entry.name).symlink_to(entry)
    for name in LIBRARY_CACHES:
        # A library that was imported ahead of the job knows the real path, and could not create it later.
        with contextlib.suppress(OSError):
            (_user_caches() / name).mkdir(mode=0o700, parents=True, exist_ok=True)
            (caches / name).symlink_to(_user_caches() / name)
    for folder in filter(None, map(os.environ.get, CACHE_VARIABLES)):
        with contextlib.suppress(OSError):  # the job could not create it, because its parent is not writable
            Path(folder).mkdir(parents=True, exist_ok=True)
    _fill(caches, _user_caches(), CACHE_ENTRIES, copied_bytes=0)
    return {"HOME": str(home), "XDG_CACHE_HOME": str(caches)}


def writable_folders(run: Path, project: Path) -> tuple[str, ...]:
    """Return where a job may write: its run's folder, devices, and the caches of libraries that do not
    contain the user's ``project``."""
    caches = [os.environ.get(name) for name in CACHE_VARIABLES]
    caches += [str(_user_caches() / name) for name in LIBRARY_CACHES]
    real = [os.path.realpath(cache) for cache in caches if cache]
    return (
        str(run),
        "/dev",
        "/proc",
        *(cache for cache in real if not project.resolve().is_relative_to(cache)),
    )


def confine(writable: Iterable[str]) -> bool:
    """Let this thread and all its future children change files only below ``writable``.

    Returns False if the kernel cannot enforce that (before Linux 5.19). The probe still checks Python code.
    """
    libc = ctypes.CDLL(None)
    version = libc.syscall(CREATE_RULESET, None, ctypes.c_size_t(0), 1)
    if version < 2:
        return False
    rights = CHANGES | (TRUNCATION if version > 2 else 0)
    ruleset = libc.syscall(CREATE_RULESET, struct.pack("Q", rights), ctypes.c_size_t(8), 0)
    for folder in filter(os.path.isdir, writable):
        descriptor = os.open(folder, os.O_PATH)
        libc.syscall(ADD_RULE, ruleset, 1, struct.pack("=Qi", rights, descriptor), 0)
        os.close(descriptor)
    libc.prctl(PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    confined: bool = libc.syscall(RESTRICT_SELF, ruleset, 0) == 0
    os.close(ruleset)
    return confined

"""Says where a script may write, and makes the mirror's files its own before it does.

Any interpreter that a script starts imports this file, so it needs only the standard library.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import json
import os
import re
import stat
import sys
from collections.abc import Iterator, Sequence
from os.path import realpath  # before hooks.py replaces it
from pathlib import Path
from typing import Final, NamedTuple

from ftruntime.plain_script.names import CHECKPOINT, LOG_FILE

from . import mirror
from .changes import Change

VARIABLE: Final = "FTHSDP_SCRATCH"  # holds the ``Scratch`` of a script's processes
MIRROR: Final = ".scratch"  # in the run's folder. It is hidden from a real job's glob("runs/**/last.pt")
LOCK: Final = ".lock"  # in the mirror, and as old as that
NOTES: Final = ".notes"  # in the mirror: a line of JSON for each refused or dropped write
# The kinds of notes (``setup.Notes``).
REFUSED, TRIED, DROPPED, GAP, UNTESTED = KINDS = "refused", "tried", "dropped", "gap", "untested"
# Their writers do without: git refreshes its index, fontconfig its cache, and the Hub's client its notes.
DISPENSABLE: Final = re.compile(r"/\.git/.*\.lock$|^/var/cache/|/huggingface/\.[^/]*$")
SHARED_MEMORY: Final = "/dev/shm"
KNOWN_FOLDERS: Final = 4096  # of caches, which a process searches for checkpoints only once
MAX_LINKS: Final = 40  # in a path, as in the kernel


class Scratch(NamedTuple):
    """The places of one run on one host. All are absolute, and have no links.

    run:            the run's folder, which holds the mirror
    project:        the user's working folder
    temporary:      the script's TMPDIR. A socket's path has at most 107 bytes, so ``run`` may be too deep
    caches:         the libraries' real caches, which the script may fill
    code:           the folders of installed modules, in which it may store bytecode
    is_held:        whether the kernel holds its system calls for the guard
    keeps_uploads:  whether they reach their server, because that is a test's own
    """

    run: str
    project: str
    temporary: str
    caches: Sequence[str]
    code: Sequence[str]
    is_held: bool
    keeps_uploads: bool = False

    @property
    def root(self) -> Path:
        """The mirror of ``/``."""
        return Path(self.run, MIRROR)

    @property
    def work(self) -> Path:
        """The script's working folder."""
        return self.mirrored(self.project)

    @property
    def shared(self) -> set[Path]:
        """The folders of which the mirror makes no copy."""
        return set(map(Path, (*self.caches, *self.code)))

    def mirrored(self, path: str) -> Path:
        return self.root / realpath(path).lstrip("/")

    def relocated(self, command: Sequence[str]) -> list[str]:
        """Return ``command`` with its absolute paths into the user's folder changed to the mirror's."""
        inside = re.compile(f"(^|=){re.escape(self.project)}(?=/|$)")
        return [
            word if word == sys.executable else inside.sub(lambda found: f"{found[1]}{self.work}", word)
            for word in command
        ]

    def note(self, kind: str, text: str) -> None:
        with open(self.root / NOTES, "ab", buffering=0) as notes:  # one write, since all processes share it
            notes.write(json.dumps([kind, text]).encode() + b"\n")

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Keep other processes and hosts from changing the mirror's links."""
        with open(self.root / LOCK, "ab") as lock:
            with contextlib.suppress(OSError):  # Lustre may be mounted without locks
                fcntl.flock(lock, fcntl.LOCK_EX)
            try:
                yield
            finally:
                with contextlib.suppress(OSError):  # or a fork that was made meanwhile would keep it
                    fcntl.flock(lock, fcntl.LOCK_UN)

    def allows(self, path: Path, change: Change) -> bool:
        """Return whether the script may make ``change`` to the absolute ``path``, and note a refusal. The
        mirror's links on the way to it become copies first."""
        # /dev/stdout and /proc/self would mean this process, which is not the script's.
        if is_in(path, "/dev", "/proc") and not is_in(path, SHARED_MEMORY):
            return True
        exists = os.path.exists(path) if change.follows else os.path.lexists(path)
        if change.must_exist == (not exists) or not os.path.isdir(path.parent):
            return True  # the call fails by itself
        if self._is_free(real := _real(path, change)):
            return True
        if "__pycache__" in path.parts:  # Python does without
            return is_in(real, *self.code)
        with contextlib.suppress(OSError), self.locked():
            for _ in range(MAX_LINKS):
                if self._is_free(_real(path, change)):
                    return True
                if not self._replace_link(path, change):
                    break
        # What the user may not write fails in the real job too.
        may_write = os.access(real if exists and change.follows else os.path.dirname(real), os.W_OK)
        if may_write and not DISPENSABLE.search(real):
            self.note(TRIED if exists and change.may_only_read else REFUSED, real)
        return False

    def _is_free(self, real: str) -> bool:
        if is_in(real, self.run, self.temporary):
            return True
        if is_in(real, SHARED_MEMORY) and CHECKPOINT.search(real):  # a real job may resume from there
            return False
        if is_in(real, SHARED_MEMORY, *self.caches):
            return not self._holds_checkpoint(real)
        return os.path.exists(real) and not (
            os.path.isfile(real) or os.path.isdir(real) or os.path.islink(real)
        )

    def _holds_checkpoint(self, real: str) -> bool:
        """Return whether a path is or holds a file from before the run that may be a checkpoint. A user may
        have named a whole volume as a cache."""
        began_unix_s = os.stat(self.root / LOCK).st_mtime
        is_folder = os.path.isdir(real) and not os.path.islink(real)
        return (_has_checkpoint if is_folder else _is_checkpoint)(real, began_unix_s)

    def _replace_link(self, path: Path, change: Change) -> bool:
        """Replace the first link by which ``path`` leaves the mirror. Return False if it has none."""
        for prefix in reversed([path, *path.parents] if change.follows else path.parents):
            if not os.path.islink(prefix) or is_in(realpath(prefix), self.run):
                continue
            link = Path(realpath(prefix.parent), prefix.name)
            if not is_in(link, self.root) or realpath(link) in self.caches:
                continue
            inner = Path(os.path.normpath(link.parent / link.readlink()))
            if is_in(inner, self.root):  # one of the user's links, which leads to one of ours
                return self._replace_link(inner / path.relative_to(prefix), change)
            if link.is_dir():
                self._open_folder(link)
            else:
                mirror.replace_by_file(link, change.keeps_content)
            return True
        return False

    def _open_folder(self, link: Path) -> None:
        """In the working folder it may be a dataset, all of which a search from its top must still find."""
        room = mirror.OPENED_ENTRIES if is_in(link, self.work) else 0
        if (linked := mirror.replace_by_folder(link, Path(self.run), self.shared, room)) and room:
            gap = f"The script has written into {link.name}, after which a search of it misses {linked[0]}"
            self.note(GAP, gap)


def current() -> Scratch | None:
    """Return the scratch folder in which this process runs."""
    return _decoded(os.environ[VARIABLE]) if VARIABLE in os.environ else None


@functools.cache
def _decoded(text: str) -> Scratch:
    return Scratch(*json.loads(text))


def _real(path: Path, change: Change) -> str:
    return realpath(path) if change.follows else os.path.join(realpath(path.parent), path.name)


def is_in(path: str | Path, *folders: str | Path) -> bool:
    """Return whether ``path`` is one of the ``folders`` or lies below one, by their names alone."""
    return any(f"{path}/".startswith(os.path.join(folder, "")) for folder in folders)


@functools.lru_cache(KNOWN_FOLDERS)
def _has_checkpoint(folder: str, began_unix_s: float) -> bool:
    """The answer lasts for the run, in which the script can neither remove nor move such a file."""
    below = (os.path.join(parent, name) for parent, _, names in os.walk(folder) for name in names)
    return any(_is_checkpoint(file, began_unix_s) for file in below)


def _is_checkpoint(file: str, began_unix_s: float) -> bool:
    try:
        found, name = os.lstat(file), os.path.basename(file)
    except OSError:
        return False
    is_earlier = stat.S_ISREG(found.st_mode) and found.st_size and found.st_mtime < began_unix_s
    is_named = CHECKPOINT.search(name) and not LOG_FILE.search(name)
    return bool(is_earlier and (is_named or found.st_size > mirror.FILE_BYTES))

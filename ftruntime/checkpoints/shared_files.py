"""Gives a checkpoint a file that another one has, without writing it again (checkpoints/README.md).

The file is a hard link, or in an object store a copy that the server makes. So every checkpoint is complete,
and may be copied or deleted without regard for the others.
"""

import contextlib
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from ftruntime.system.files import flush

from .catalogue import PART, checksum
from .object_path import as_object

TRUSTED_S: Final = 3600.0


class SharedFile:
    """A file whose ``name`` follows from its content. Damage must not pass on to new checkpoints, so it is
    verified unless this process has written or verified one of its size and date within ``TRUSTED_S``."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._source: Path | None = None
        self._trusted: set[tuple[int, float]] = set()
        self._until = 0.0

    def trust(self, file: Path) -> None:
        """Take in that ``file`` has the right content. Raises OSError."""
        self._trusted = {_stamp(file)}
        self._until = time.monotonic() + TRUSTED_S

    def add_to(self, draft: Path, expected: Callable[[], str], damaged: Callable[[Path], object]) -> bool:
        """Add the file to the checkpoint ``draft``, durably, if one with the ``expected`` checksum is found.
        Otherwise return False, and the caller may write it. Raises OSError."""
        target = draft / self.name
        draft.mkdir(parents=True, exist_ok=True)
        rejected = set()
        with contextlib.suppress(OSError):  # as on a file system without hard links
            for source in self._sources(draft):
                with contextlib.suppress(FileNotFoundError):  # its checkpoint has just been deleted
                    if source == target or (stamp := _stamp(source)) in rejected:
                        continue
                    _share(source, target)
                    if stamp not in self._trusted or time.monotonic() > self._until:
                        if checksum(target) != expected():
                            rejected.add(stamp)
                            damaged(source)
                            continue
                        self.trust(source)
                    self._trusted.add(_stamp(target))
                    self._source = source
                    return True
        if as_object(target) is None:
            target.unlink(missing_ok=True)  # writing to a link would overwrite other checkpoints (!)
        return False

    def _sources(self, draft: Path) -> Iterator[Path]:
        if self._source is not None:
            yield self._source
        searches = [(draft.parent, "*")]
        if as_object(draft) is None:  # earlier runs, and other jobs in this place
            searches.append((draft.parent.parent, "*/*"))
        for folder, pattern in searches:
            # The files of a draft may not be complete or durable yet.
            yield from (one for one in folder.glob(f"{pattern}/{self.name}") if PART not in one.parent.name)


def _stamp(file: Path) -> tuple[int, float]:
    found = file.stat()
    return found.st_size, found.st_mtime


def _share(source: Path, target: Path) -> None:
    if (remote := as_object(source)) is not None:
        remote.copy_to(str(target))
        return
    target.unlink(missing_ok=True)
    os.link(source, target)
    flush(target)  # its count of links; the folder is synced before it is published

"""Detects that a folder's disk is full, so that error messages can name the cause and not only a symptom."""

import errno
import os
import shutil
import tempfile
from pathlib import Path
from typing import Final

PROBE_BYTES: Final = 64 << 10


def full_disk(folder: Path) -> str:
    """Return a sentence that names the disk of ``folder`` if nothing can be written to it, or else "".

    It writes a nameless file, because an exhausted quota or a lack of inodes does not show as used space.
    """
    try:
        with tempfile.TemporaryFile(dir=folder, buffering=0) as probe:
            for _ in range(2):  # the first write may be cut short without an error
                probe.write(bytes(PROBE_BYTES // 2))
            os.fsync(probe.fileno())
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT) or _has_no_space(folder):
            what = "is over its quota" if error.errno == errno.EDQUOT else "is full"
            disk = next(filter(os.path.ismount, (folder.resolve(), *folder.resolve().parents)))
            return f"the disk {disk}, which holds {folder}, {what}: free some space"
    return ""


def _has_no_space(folder: Path) -> bool:
    """Whether the file system reports no free space. This also works for a user who may not write there."""
    try:
        return shutil.disk_usage(folder).free < PROBE_BYTES
    except OSError:
        return False

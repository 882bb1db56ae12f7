"""Shows whether a tool has changed a user's files, and finds those that a dry run's script has written."""

import hashlib
from pathlib import Path

from emulator.dry_run.scratch.folder import MIRROR
from emulator.dry_run.scratch.mirror import FILE_BYTES

LARGE = b"trained " * (FILE_BYTES // 8 + 1)  # the mirror has only a link to such a file


def snapshot(folder):
    """Return the content, mode and time of each file below ``folder``, and where each link leads."""

    def state(path):
        if path.is_symlink() or not path.is_file():
            return path.is_symlink() and path.readlink()
        return hashlib.sha256(path.read_bytes()).hexdigest(), path.stat().st_mode, path.stat().st_mtime_ns

    return {str(path.relative_to(folder)): state(path) for path in folder.rglob("*")}


def written(run, project):
    """Return where the dry run in the folder ``run`` keeps what its script has written to ``project``."""
    return Path(run, MIRROR, *Path(project).resolve().parts[1:])

"""Sets this process's soft limit of open files."""

import contextlib
import resource
from typing import Final

RESERVED_FILES: Final = 128  # for a save's files and connections


def reserve_files() -> None:
    """Keep the soft limit below the hard one, so that a script which leaks files leaves some for the last
    save. A launcher, and often a container, has made both equal."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    _set_limit(min(soft, hard - min(RESERVED_FILES, hard // 8)), hard)


def raise_file_limit() -> None:
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    _set_limit(hard, hard)


def _set_limit(soft: int, hard: int) -> None:
    with contextlib.suppress(OSError, ValueError):  # a sandbox may forbid it
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))

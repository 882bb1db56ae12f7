"""Finds and reaps the processes that a dry run adopts, such as the loader workers of a killed rank."""

import contextlib
import os
from collections.abc import Collection
from pathlib import Path


def reap_orphans(own: Collection[int]) -> None:
    """Wait for the children that have ended, except for the ``own`` ones, whose statuses are needed."""
    with contextlib.suppress(ChildProcessError):
        if os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):  # cheaper than the search
            for pid in child_pids().difference(own):
                os.waitpid(pid, os.WNOHANG)


def child_pids() -> set[int]:
    pids = set()
    for status in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            if int(status.read_bytes().rpartition(b")")[2].split()[1]) == os.getpid():
                pids.add(int(status.parent.name))
    return pids

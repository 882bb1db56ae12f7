"""Finds and reaps the processes that a dry run adopts, such as the loader workers of a killed rank."""

import contextlib
import os
from collections.abc import Collection

import psutil


def reap_orphans(own: Collection[int]) -> None:
    """Wait for the children that have ended, except for the ``own`` ones, whose statuses are needed."""
    with contextlib.suppress(ChildProcessError):
        if os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):  # cheaper than the search
            for pid in child_pids().difference(own):
                os.waitpid(pid, os.WNOHANG)


def child_pids() -> set[int]:
    return {child.pid for child in psutil.Process().children()}

"""Lets a probe find the processes that serve its job: the store, and the launcher and nodes of a cluster.

Whoever starts such a process, and restarts it when it dies, registers it in the folder of the run.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Final

import psutil

LAUNCHER: Final = "launcher"
STORE: Final = "store"


def node_name(pid: int) -> str:
    return f"node-{pid}"


def register(run: Path, name: str, pid: int) -> None:
    fresh = run / f"{name}.{pid}.new"
    fresh.write_text(str(pid))
    fresh.replace(run / f"{name}.pid")


def forget_all(run: Path) -> None:
    for file in run.glob("*.pid"):
        file.unlink()


def pid_of(run: Path, name: str) -> int | None:
    """Return the process id of a service, or None if the run has none of that name."""
    try:
        return int((run / f"{name}.pid").read_text())
    except FileNotFoundError:
        return None


def kill_store(run: Path, loses_data: bool = False) -> None:
    """Kill the store of the calling rank's job. With ``loses_data``, a launcher's store loses its log."""
    with contextlib.suppress(psutil.NoSuchProcess):
        if pid := pid_of(run, STORE):
            psutil.Process(pid).kill()
            return
        launcher = psutil.Process(pid_of(run, LAUNCHER) or os.getppid())
        for child in launcher.children():
            if "ftruntime.stores.serve" in child.cmdline():
                child.suspend()
                for log in run.glob("job*/store/*.wal") if loses_data else ():
                    log.unlink()
                child.kill()

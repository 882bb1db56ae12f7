"""Lets a probe find the processes that serve its job: the store, and the launcher and nodes of a cluster.

Whoever starts such a process, and restarts it when it dies, registers it in the folder of the run.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

LAUNCHER: Final = "launcher"
STORE: Final = "store"


def node_name(pid: int) -> str:
    return f"node-{pid}"


def bad_node_file(run: Path, node: object) -> Path:
    """Return the file that marks ``node``, a process id, as bad. It says how ranks fail on that node."""
    return run / f"bad-node-{node}"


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

"""Spreads the files of ranks over subfolders, so that no folder grows with the size of a replica.

journals/2-0-5.log                  replica 2, position 0, life 5
journals/ranks-2-64/2-100-5.log     positions 64 to 127 of replica 2
"""

from pathlib import Path
from typing import Final

from ftruntime.protocol.ids import Position, Replica

POSITIONS: Final = 64  # of one replica in one folder
PREFIX: Final = "ranks-"
ON_NODES: Final = "on-nodes.txt"  # among a launcher's journals: names the folder in which nodes keep theirs


def rank_name(replica: Replica, position: Position) -> str:
    """Return the path prefix of a rank's files, such as "2-0" or "ranks-2-64/2-100"."""
    first = position - position % POSITIONS
    return f"{PREFIX}{replica}-{first}/{replica}-{position}" if first else f"{replica}-{position}"


def top_folder(file: Path) -> Path:
    """Return the root folder of all ranks' files, given one rank's ``file``, which may be in a subfolder."""
    is_nested = file.parent.name.startswith(f"{PREFIX}{file.name.partition('-')[0]}-")
    return file.parent.parent if is_nested else file.parent


def rank_files(folder: Path, pattern: str) -> list[Path]:
    """Return the sorted files that match ``pattern``, in ``folder`` and in its subfolders for ranks."""
    return sorted([*folder.glob(pattern), *folder.glob(f"{PREFIX}*/{pattern}")])


def folder_on_nodes(journals: Path) -> str:
    """Return the folder on nodes that holds files which the launcher's ``journals`` lack, or ""."""
    try:
        return (journals / ON_NODES).read_text(errors="replace").strip()
    except OSError:
        return ""

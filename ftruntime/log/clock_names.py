"""Records which monotonic clocks a job's logs were written with, so that ``fthsdp check`` knows whether their
times are comparable. Beside a log, ``clocks/`` has an empty file ``WRITER.CLOCK`` for each."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Final, Literal

from .rank_files import top_folder

FOLDER: Final = "clocks"
UNKNOWN: Final = "unknown"
Writer = Literal["rank", "launcher", "store"]


def clock_name() -> str:
    """Equal for processes of one boot of one machine, unless a time namespace shifts their clocks."""
    name, offset = UNKNOWN, ["0", "0"]
    with contextlib.suppress(OSError):
        offset = Path("/proc/self/timens_offsets").read_text(encoding="ascii").split()[1:3]
    with contextlib.suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
        name = "_".join([boot, *offset])
    return name


def record_clock(log: Path, writer: Writer) -> None:
    """Call it before ``log`` is opened for writing. Raises OSError."""
    folder, names = top_folder(log) / FOLDER, [clock_name()]
    if log.exists() and not folder.exists():  # begun by a release that recorded no clocks
        names.append(UNKNOWN)
    folder.mkdir(parents=True, exist_ok=True)
    for name in names:
        (folder / f"{writer}.{name}").touch()


def recorded_clocks(folder: Path, writer: Writer) -> frozenset[str]:
    """Of the logs in ``folder``; never empty."""
    return frozenset([path.suffix[1:] for path in (folder / FOLDER).glob(f"{writer}.*")] or [UNKNOWN])

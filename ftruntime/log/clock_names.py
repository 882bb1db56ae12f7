"""Records which monotonic clocks a job's logs were written with, so that ``fthsdp check`` knows whether their
times are comparable. The folder ``clocks/`` beside the logs has an empty file ``WRITER.CLOCK`` for each kind
of writer and each clock that it used.
"""

import contextlib
from pathlib import Path
from typing import Final, Literal

from .rank_files import top_folder

FOLDER: Final = "clocks"
UNKNOWN: Final = "unknown"
Writer = Literal["rank", "launcher", "store"]


def clock_name() -> str:
    """Return a name for this process's monotonic clock, from the machine's boot and its time namespace."""
    name, offset = UNKNOWN, ["0", "0"]
    with contextlib.suppress(OSError):
        offset = Path("/proc/self/timens_offsets").read_text(encoding="ascii").split()[1:3]
    with contextlib.suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
        name = "_".join([boot, *offset])
    return name


def record_clock(log: Path, writer: Writer) -> None:
    """Note which clock ``writer`` uses for ``log``. Call it before the log is opened. Raises OSError."""
    folder, names = top_folder(log) / FOLDER, [clock_name()]
    if log.exists() and not folder.exists():  # begun by a release that recorded no clocks
        names.append(UNKNOWN)
    for name in names:
        if not (file := folder / f"{writer}.{name}").exists():  # or all ranks would write to one file
            folder.mkdir(parents=True, exist_ok=True)
            file.touch()


def recorded_clocks(folder: Path, writer: Writer) -> frozenset[str]:
    """Return the names of the clocks with which ``writer`` wrote the logs in ``folder``, or ``UNKNOWN``."""
    return frozenset([path.suffix[1:] for path in (folder / FOLDER).glob(f"{writer}.*")] or [UNKNOWN])

"""Writes event logs by hand, and reads them whole. The product only streams them."""

import zlib
from collections.abc import Iterable
from pathlib import Path

import msgspec

from emulator.virtual.results.lost_time import Stalls, Timeline
from faultinject.checker import Entry, LogReader, Result, check
from faultinject.journals.run_log import streamed_log


def write(path: str | Path, entries: Iterable[Entry], block: int = 65_536) -> None:
    """Write ``entries`` to a log file. This is for logs that were built by hand, shortened or split."""
    with Path(path).open("wb") as file:
        pending: list[Entry] = []
        for entry in entries:
            pending.append(entry)
            if len(pending) == block:
                file.write(pack(pending))
                pending = []
        if pending:
            file.write(pack(pending))


def pack(entries: list[Entry]) -> bytes:
    """Encode ``entries`` as one block of a log: its length, then the compressed msgpack array."""
    payload = zlib.compress(msgspec.msgpack.encode(entries), 1)
    return len(payload).to_bytes(4, "little") + payload


def whole_log(folder: Path) -> list[Entry]:
    return list(streamed_log(folder))


def check_file(path: str | Path) -> Result:
    return check(LogReader(path))


def attribute(entries: Iterable[Entry], steps: int | None = None) -> Stalls:
    """Compute the lost and effective training time from a whole log. ``steps`` is the run's target step."""
    timeline = Timeline(steps)
    for entry in entries:
        timeline.observe(entry)
    return timeline.finish()

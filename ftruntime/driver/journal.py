"""Writes a process's event log, from which the checker verifies the guarantees.

An entry is written before others can observe the event. A killed process leaves at most one partly written
entry. Timestamps come from the machine's monotonic clock.
"""

import contextlib
import math
import struct
import time
import zlib
from pathlib import Path
from typing import Final

import msgspec

from ftruntime.log.clock_names import record_clock
from ftruntime.log.eventlog import Entry, whole_blocks
from ftruntime.log.rank_files import top_folder
from ftruntime.observe._uncheckable import INCOMPLETE as INCOMPLETE
from ftruntime.observe._uncheckable import Loss, note_loss
from ftruntime.system.files import write_all
from ftruntime.wire import closed_in_children

LAUNCHER: Final = "launcher.log"
SHORT_WINDOW_BITS: Final = 10
STORED_BYTES: Final = 320  # deflating so few takes most of an entry's time, and saves a quarter at best
ZLIB_STORED: Final = b"\x78\x01\x01"  # begins a zlib stream of one block that is not deflated
_encode = msgspec.msgpack.Encoder().encode


class Journal:
    """Appends compressed entries to ``path``, after removing a partly written last one. Raises OSError.

    limit_bytes:  the size above which the file is rotated to ``path``.1, replacing any older such file
    """

    def __init__(self, path: Path, limit_bytes: float = math.inf) -> None:
        whole_blocks(path)
        record_clock(path, "launcher" if path.name == LAUNCHER else "rank")
        self._path = path
        self._limit_bytes = limit_bytes
        if not path.parent.is_dir():  # as in ``durable``
            path.parent.mkdir(exist_ok=True)
        self._file = closed_in_children(path.open("ab", buffering=0))
        self._size_bytes = self._file.tell()  # counted here, because a shared file system is slow to ask

    def __call__(self, entry: Entry) -> None:
        """Append ``entry``. Raises OSError if the disk is full; then nothing of the entry is in the file."""
        payload = _compressed(_encode([entry]))
        if self._size_bytes > self._limit_bytes:
            self._rotate()
        try:
            write_all(self._file.fileno(), len(payload).to_bytes(4, "little") + payload)
        except OSError:
            self._file.truncate(self._size_bytes)
            note_loss(top_folder(self._path), Loss.UNKNOWN)
            raise
        self._size_bytes += 4 + len(payload)

    def _rotate(self) -> None:
        note_loss(top_folder(self._path), Loss.OLD_ENTRIES)
        self._path.replace(f"{self._path}.1")
        full = self._file
        self._file = closed_in_children(self._path.open("ab", buffering=0))
        self._size_bytes = 0
        full.close()

    @staticmethod
    def now() -> float:
        return time.monotonic()

    def close(self) -> None:
        self._file.close()


def _compressed(data: bytes) -> bytes:
    if (size := len(data)) <= STORED_BYTES:
        checksum = zlib.adler32(data).to_bytes(4, "big")
        return b"".join((ZLIB_STORED, struct.pack("<HH", size, size ^ 0xFFFF), data, checksum))
    if len(data) > 1 << SHORT_WINDOW_BITS:
        return zlib.compress(data, 1)
    # By default zlib clears 128 KiB of tables for each entry, which pushes the rank's data out of the cache.
    compressor = zlib.compressobj(1, wbits=SHORT_WINDOW_BITS, memLevel=2)
    return compressor.compress(data) + compressor.flush()


def delete_journal(path: Path) -> None:
    """Delete a journal and its rotated part, if they exist, and mark the folder as incomplete."""
    for file in (path, Path(f"{path}.1")):
        with contextlib.suppress(FileNotFoundError):
            file.unlink()
            note_loss(top_folder(path), Loss.OLD_STARTS)

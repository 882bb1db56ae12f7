"""Reading an event log from disk, block by block, in bounded memory.

A log is a row of blocks: four bytes, little endian, length of the payload; then the payload, a
zlib-compressed msgpack array of up to 65,536 entries. At any time one block is in memory.
"""

import contextlib
import heapq
import zlib
from collections.abc import Iterator
from operator import itemgetter
from pathlib import Path
from typing import BinaryIO

import msgspec

from .entries import Entry

MAX_COMPRESSED = 256 << 20  # bytes; a length beyond it is not one that a writer made
MAX_BLOCK = 1 << 30  # bytes of one block when inflated
FORMAT = 1  # of logs, which have no number in it; from 2 on they begin with this mark and the number
MARK = b"FTFM"
_decode = msgspec.msgpack.Decoder(list[Entry]).decode


class CorruptLog(ValueError):
    """Raised for a file that is not a valid log. The message names the file, block and byte offset."""


def parts_of(path: Path) -> list[Path]:
    """Return the log files of all processes of a run: ``events.log``, then ``events.1.log`` and so on."""
    others = [p for p in path.parent.glob(f"{path.stem}.*{path.suffix}") if p.suffixes[0][1:].isdigit()]
    return [path, *sorted(others, key=lambda p: int(p.suffixes[0][1:]))]


class LogReader:
    """Iterates over the entries of a log. The files of a run with several processes are merged by time.

    alone:     read this file only, without listing its folder
    truncated: after iteration, one line if the last block was cut off (the run was killed), else "".
    Raises CorruptLog, while iterating, for anything else that is not a log.
    """

    def __init__(self, path: str | Path, *, alone: bool = False) -> None:
        self.path, self._alone = Path(path), alone
        self.truncated = ""

    def __iter__(self) -> Iterator[Entry]:
        self.truncated = ""
        parts = [self.path] if self._alone else parts_of(self.path)
        if len(parts) == 1:
            return self._read(self.path)
        return heapq.merge(*map(self._read, parts), key=itemgetter(1))

    def _read(self, path: Path) -> Iterator[Entry]:
        with path.open("rb") as file:
            for where, payload in self._payloads(path, file):
                inflater = zlib.decompressobj()
                try:
                    raw = inflater.decompress(payload, MAX_BLOCK)
                    if not inflater.eof:
                        raise CorruptLog(f"{where} is incomplete or inflates to more than {MAX_BLOCK} bytes")
                    entries = _decode(raw)
                except zlib.error as error:
                    raise CorruptLog(f"{where} does not inflate: {error}") from None
                except msgspec.MsgspecError as error:
                    raise CorruptLog(f"{where} is not an array of entries: {error}") from None
                yield from entries

    def _payloads(self, path: Path, file: BinaryIO) -> Iterator[tuple[str, bytes]]:
        number = offset = 0
        while header := file.read(4):
            number += 1
            where = f"{path}: block {number} at byte {offset}"
            length = int.from_bytes(header, "little")
            if header == MARK and number == 1:
                newer = int.from_bytes(file.read(4), "little")
                raise CorruptLog(
                    f"{path}: format {newer} is newer than {FORMAT}, the newest that this fthsdp reads; "
                    "install a newer fthsdp"
                )
            is_blank = not length and _only_zeros_follow(file)
            if len(header) == 4 and not is_blank and not 0 < length <= MAX_COMPRESSED:
                raise CorruptLog(f"{where} claims {length} bytes")
            payload = file.read(length) if len(header) == 4 else b""
            if len(header) < 4 or len(payload) < length or is_blank or _is_torn(payload, file):
                self.truncated = f"{where} is cut off; entries before it were read"
                return
            yield where, payload
            offset += 4 + length


def _only_zeros_follow(file: BinaryIO) -> bool:
    """After a power loss, a file may have its last size, but zeros in place of its last pages."""
    start = file.tell()
    is_blank = not any(chunk.strip(b"\0") for chunk in iter(lambda: file.read(4096), b""))
    file.seek(start)
    return is_blank


def _is_torn(payload: bytes, file: BinaryIO) -> bool:
    """Whether the zeros of a power loss begin within ``payload``, which was just read from ``file``."""
    if not (payload.endswith(b"\0") and _only_zeros_follow(file)):
        return False
    inflater = zlib.decompressobj()
    with contextlib.suppress(zlib.error):
        inflater.decompress(payload, MAX_BLOCK)
    return not inflater.eof

"""A write-ahead log: records are on disk before they are acknowledged.

Format: 8 bytes of magic, then records of length (u32, never 0), CRC-32 of the body (u32), body. A crash can
tear only the last, unacknowledged record, but in any way: the disk may have its end without its beginning, or
its length followed by zeros. That record is truncated. A bad record followed by a valid one was acknowledged
and damaged later. Such a log is refused, because truncating it would silently lose data.
"""

import os
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

from ftruntime.system.files import flush, write_all
from ftruntime.system.formats import refusal

FORMAT: Final = 1
NAME: Final = b"FTWAL\0\0"  # the number of the format follows, in a byte
MAGIC: Final = NAME + bytes([FORMAT])
HEAD: Final = struct.Struct("<II")
# Read at once. A longer record is verified first, since its length may be damaged.
_PIECE_BYTES: Final = 1 << 20


class DamagedLog(ValueError):
    """Raised if the log is corrupt in a way that no crash explains. It names the file, problem and remedy."""


class WriteAheadLog:
    """Appends records to the file ``path``, which has ``size`` bytes. Raises OSError when the disk fails."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file = -1
        self.size = 0

    def replay(self) -> Iterator[bytes]:
        """Yield the records, and then open the log for appending. Raises DamagedLog."""
        self._file = os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600)
        end = len(MAGIC)
        with self.path.open("rb", buffering=_PIECE_BYTES) as file:
            start = file.read(len(MAGIC) + 1)
            if is_known(start, self.path):
                for body in _records(file, self.path):
                    end += HEAD.size + len(body)
                    yield body
            # Nothing is appended before the magic is durable, so a longer file without it has lost data.
            elif len(start) > len(MAGIC) or not MAGIC.startswith(start.rstrip(b"\0")):
                raise DamagedLog(f"{self.path} is not a log of a store: move it away, or name another folder")
            else:
                os.pwrite(self._file, MAGIC, 0)
        os.ftruncate(self._file, end)
        os.lseek(self._file, end, os.SEEK_SET)
        os.fsync(self._file)
        flush(self.path.parent)
        self.size = end

    def append(self, body: bytes) -> None:
        """Write ``body``, and return when it is durable."""
        write_all(self._file, _packed(body))
        os.fdatasync(self._file)
        self.size += HEAD.size + len(body)

    def begin_anew(self, body: bytes) -> None:
        """Atomically replace the whole log with the single record ``body``."""
        fresh = self.path.with_suffix(".new")
        content = MAGIC + _packed(body)
        file = os.open(fresh, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            write_all(file, content)
            os.fsync(file)
            os.replace(fresh, self.path)
            flush(self.path.parent)
        except OSError:
            os.close(file)
            raise
        os.close(self._file)
        self._file, self.size = file, len(content)

    def close(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1


def is_known(content: bytes, path: Path) -> bool:
    """Whether ``content`` begins as a log of this format. Raises DamagedLog for one of a newer format."""
    if content.startswith(NAME) and content[len(NAME) :] > MAGIC[len(NAME) :] and content[len(NAME)] > FORMAT:
        raise DamagedLog(f"{path}: {refusal(content[len(NAME)], FORMAT)}")
    return content.startswith(MAGIC)


def each_record(path: Path) -> Iterator[bytes]:
    """Yield the valid records of the log at ``path``, one at a time. Raises DamagedLog and OSError."""
    with path.open("rb", buffering=_PIECE_BYTES) as file:
        if is_known(file.read(len(MAGIC)), path):
            yield from _records(file, path)


def _records(file: BinaryIO, path: Path) -> Iterator[bytes]:
    """Yield the records that ``file`` has now. Its server may append more, which would look like valid
    records behind a damaged one if the last had been read half-written."""
    size = os.fstat(file.fileno()).st_size
    at = file.seek(len(MAGIC))
    while (body := _read_record(file, size - at)) is not None:
        yield body
        at += HEAD.size + len(body)
    # The next valid record is near, so the rest of a damaged log need not be read.
    file.seek(at)
    rest = b""
    while piece := file.read(min(max(_PIECE_BYTES, len(rest)), size - at - len(rest))):
        rest += piece
        _refuse_damage(rest, at, path)


def _read_record(file: BinaryIO, left_bytes: int) -> bytes | None:
    """Read the next record of ``file``, or return None if no whole and intact one follows."""
    if len(head := file.read(HEAD.size)) < HEAD.size:
        return None
    length, check = HEAD.unpack(head)
    if not 0 < length <= left_bytes - HEAD.size:
        return None
    if length > _PIECE_BYTES:
        first, found = file.tell(), 0
        for done in range(0, length, _PIECE_BYTES):
            found = zlib.crc32(file.read(min(_PIECE_BYTES, length - done)), found)
        if found != check:
            return None
        file.seek(first)
    body = file.read(length)
    return body if zlib.crc32(body) == check else None


def _refuse_damage(rest: bytes, at: int, path: Path) -> None:
    """Raise DamagedLog if a valid record follows the bad one with which ``rest`` begins, at byte ``at``."""
    if record_at(rest, 0) is not None:  # a restarted server has just replaced the torn record
        return
    if any(record_at(rest, later) is not None for later in range(1, len(rest))):
        raise DamagedLog(
            f"{path} is damaged at byte {at} and goes on afterwards: restore it from a copy, or move it away"
            " to let the members rebuild the store from what they know"
        )


def record_at(content: bytes, at: int) -> bytes | None:
    """Return the body of the record that begins at ``at``, or None if no whole and intact one does."""
    if at + HEAD.size > len(content):
        return None
    length, check = HEAD.unpack_from(content, at)
    first = at + HEAD.size
    if not 0 < length <= len(content) - first:
        return None
    body = content[first : first + length]
    return body if zlib.crc32(body) == check else None


def _packed(body: bytes) -> bytes:
    return HEAD.pack(len(body), zlib.crc32(body)) + body

"""Streams a run's events to disk for the invariant checker, and hashes them (schema version 1).

The file is a series of blocks. Each is a 4-byte little-endian length and a zlib-compressed (level 1) msgpack
array of up to 65,536 entries. Memory holds only the block being filled, and a few that a background thread
compresses and writes (zlib releases the GIL).

``trace_hash`` must not depend on how the emulator splits ranks, even those of one replica, over worker
processes. So each timestamped entry is hashed alone, and the hashes are added up, which ignores their order.
There is one total for each replica, which shows where two runs differ, and one for all other entries.
"""

import hashlib
import struct
import zlib
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import BinaryIO

import msgspec

from ftruntime.protocol.errors import ConfigError
from ftruntime.system.formats import HEADER_BYTES, refusal_of_blocks
from ftruntime.system.threads import thread_pool

SCHEMA = 1
BLOCK_ENTRIES = 65_536
BLOCKS_WAITING = 4  # full blocks that may be queued for the disk: many ranks log at the same instant
JOB = -1  # key of the sum of entries that belong to no replica
REPLICA_KINDS = frozenset(
    "start crash exit register fenced computed reused applied dropped installed initial shard"
    " resources".split()
)  # kinds whose third field is the replica

Sums = dict[int, tuple[int, int]]  # replica -> (entries, sum of their hashes)
Entry = Sequence[object]  # [kind, seconds, ...fields]

_encode = msgspec.msgpack.Encoder().encode
_blake2b = hashlib.blake2b
_MASK = (1 << 64) - 1


class LogError(Exception):
    """Raised, with one line that names the file, if the log cannot be written, as on a full disk."""


class EventLog:
    """Hashes log entries, and writes them to ``path`` if given.

    Call it with each entry, and call ``close`` at the end. Both calls raise LogError if the disk fails.
    Blocks are written in the background, so the error may come a few blocks late.
    """

    def __init__(self, path: Path | None) -> None:
        self.path = path
        self.entries = 0
        self.bytes_written = 0
        self._block: list[bytes] = []
        self._hashes: dict[int, list[bytes]] = {}
        self._sums: Sums = {}
        self._file: BinaryIO | None = _open(path) if path else None
        self._writer = thread_pool(1, "ft-event-log") if path else None
        self._writing: deque[Future[int]] = deque()

    def __call__(self, entry: Entry) -> None:
        packed = _encode(entry)
        replica = entry[2] if entry[0] in REPLICA_KINDS else JOB
        digest = _blake2b(packed, digest_size=8).digest()
        try:
            self._hashes[replica].append(digest)  # type: ignore[index]
        except KeyError:
            self._hashes[replica] = [digest]  # type: ignore[index]
        block = self._block
        block.append(packed)
        if len(block) == BLOCK_ENTRIES:
            self._flush()

    def _flush(self) -> None:
        self._fold_hashes()
        block, self._block = self._block, []
        self.entries += len(block)
        if self._writer is not None and block:
            self._collect(BLOCKS_WAITING - 1)
            self._writing.append(self._writer.submit(self._write, block))

    def _fold_hashes(self) -> None:
        for replica, digests in self._hashes.items():
            count, total = self._sums.get(replica, (0, 0))
            total += sum(struct.unpack(f"<{len(digests)}Q", b"".join(digests)))
            self._sums[replica] = (count + len(digests), total & _MASK)
        self._hashes.clear()

    def _write(self, block: list[bytes]) -> int:
        """Compress and write one block on the writer's thread, and return the number of bytes written."""
        payload = zlib.compress(b"\xdd" + struct.pack(">I", len(block)) + b"".join(block), 1)
        assert self._file is not None
        self._file.write(struct.pack("<I", len(payload)))
        self._file.write(payload)
        self._file.flush()
        return 4 + len(payload)

    def _collect(self, left: int) -> None:
        """Wait until at most ``left`` blocks are still to be written, and raise any write error."""
        while self._writing and (len(self._writing) > left or self._writing[0].done()):
            try:
                self.bytes_written += self._writing.popleft().result()
            except OSError as error:
                raise self._failed(error) from error

    def _failed(self, error: OSError) -> LogError:
        return LogError(
            f"cannot write the event log {self.path}: {error.strerror or error}"
            f" (after {self.bytes_written} bytes); free some space or choose another run directory"
        )

    def close(self) -> None:
        """Write what is left. Raises LogError; the file is closed in any case."""
        try:
            self._flush()
            self._collect(0)
        finally:
            if self._writer is not None:
                self._writer.shutdown()
            try:
                if self._file is not None:
                    self._file.close()
            except OSError as error:  # a disk that filled up at the last flush
                raise self._failed(error) from error

    def sums(self) -> Sums:
        """Map each replica to the number of its entries and the sum of their 64-bit hashes. Entries that
        belong to no replica are under ``JOB``."""
        self._fold_hashes()
        return dict(sorted(self._sums.items()))

    @property
    def trace_hash(self) -> str:
        """A hash of all entries in 32 hex digits, whatever their order or the process that logged them."""
        return combine([self.sums()])


def added(parts: Sequence[Sums]) -> Sums:
    """Merge the per-replica entry counts and hash totals of several logs (``parts``) of one run."""
    total: Sums = {}
    for part in parts:
        for replica, (count, value) in part.items():
            before = total.get(replica, (0, 0))
            total[replica] = (before[0] + count, (before[1] + value) & _MASK)
    return dict(sorted(total.items()))


def combine(parts: Sequence[Sums]) -> str:
    """Return one hash of all events of a run, from the per-replica hash totals of its logs (``parts``)."""
    content = _encode([(replica, *pair) for replica, pair in added(parts).items()])
    return _blake2b(content, digest_size=16).hexdigest()


def whole_blocks(path: Path) -> None:
    """Truncate a log after its last complete block: a killed writer leaves a partial block, and a power loss
    may leave zeros. Raises ConfigError for a log of a newer format, which is left unchanged."""
    if not path.exists():
        return
    with path.open("r+b") as file:
        if why := refusal_of_blocks(file.read(HEADER_BYTES), SCHEMA):
            raise ConfigError(f"{path}: {why}")
        size, whole = file.seek(0, 2), 0
        while whole + 4 <= size:
            file.seek(whole)
            end = whole + 4 + int.from_bytes(file.read(4), "little")
            if end > size or end == whole + 4:
                break
            whole = end
        file.truncate(whole)


def _open(path: Path) -> BinaryIO:
    try:
        return open(path, "wb")
    except OSError as error:
        raise LogError(
            f"cannot create the event log {path}: {error.strerror}; choose another run directory"
        ) from error

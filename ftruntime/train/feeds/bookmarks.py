"""Saves and loads the positions of an iterable loader, so that a restart need not read a shard from its
start.

Bookmarks only make seeking faster. The ledger alone decides which batches are trained.
"""

from __future__ import annotations

import uuid
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import xxhash

from ftruntime import formats
from ftruntime.checkpoints.deadline import JOIN_S, within
from ftruntime.observe import say
from ftruntime.protocol.errors import ConfigError
from ftruntime.stalled_disk import DiskCalls

FORMAT = 3  # 1 has no checksum at its end, and 2 no ``past``
_SUM_BYTES = 8
_KEPT_PER_LEVEL = 2


class Past(NamedTuple):
    """The ``passes`` that a loader had made before an epoch, if they have changed it.

    firsts:  one hash of the first batches of those passes; empty if they are unknown
    first:   the hash of the first batch of the epoch itself
    """

    passes: int = 0
    firsts: str = ""
    first: str = ""


NO_PAST: Final = Past()


class Bookmark(NamedTuple):
    """A loader's position just before batch ``number`` of a shard, which is batch ``offset`` of ``epoch``.

    state:        the loader's pickled ``state_dict`` there; empty if it has none
    fingerprint:  the hash of the batch at this position
    """

    number: int
    epoch: int
    offset: int
    state: bytes
    fingerprint: str
    past: Past = NO_PAST


class Bookmarks:
    """Saves the loader's position in one data shard to a file in ``folder`` after each ``every`` batches.

    Older files are thinned out, so that a rollback finds one nearby and n batches leave about 2 log n files.
    If ``folder`` is None, nothing is saved.
    """

    def __init__(self, folder: Path | None, every: int) -> None:
        self.folder = folder
        self.every = every
        self._warned = False
        self._disk = DiskCalls()

    def due(self, number: int) -> bool:
        return self.folder is not None and number > 0 and number % self.every == 0

    def save(self, mark: Bookmark) -> None:
        """Write a bookmark and thin out older ones. If the storage fails or stalls, that is printed once, and
        training goes on."""
        try:
            self._disk.unless_stalled(lambda: self._write(mark))
        except OSError as error:
            if not self._warned:
                say(f"cannot save the loader's position ({error}): a restart will read more again")
            self._warned = True

    def _write(self, mark: Bookmark) -> None:
        assert self.folder is not None
        partial = self.folder / f"{uuid.uuid4().hex}.part"
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            content = formats.header(FORMAT) + msgspec.msgpack.encode(mark)
            partial.write_bytes(content + xxhash.xxh3_64_digest(content))
            partial.replace(self.folder / f"{mark.number}.bookmark")
            for number, path in self._files():
                count = number // self.every
                if mark.number // self.every - count >= 2 * _KEPT_PER_LEVEL * (count & -count):
                    path.unlink(missing_ok=True)
        except OSError:
            with suppress(OSError):
                partial.unlink()
            raise

    def newest(self, at_most: float) -> Bookmark | None:
        """Return the latest intact bookmark at or before batch ``at_most``, or None, also if the storage
        fails or stalls. Raises ConfigError if its format is too new."""
        if self.folder is None:
            return None
        try:
            return within(JOIN_S, lambda: self._read_newest(at_most))
        except OSError as error:
            say(f"cannot read the loader's position ({error}): its data is read from the start")
            return None

    def _read_newest(self, at_most: float) -> Bookmark | None:
        for number, path in self._files():
            if number <= at_most:
                with suppress(OSError, msgspec.DecodeError):
                    content = path.read_bytes()
                    if refusal := formats.refusal_of_blocks(content, FORMAT):
                        raise ConfigError(f"{path}: {refusal}")
                    if not content.startswith(formats.header(1)):
                        content, checksum = content[:-_SUM_BYTES], content[-_SUM_BYTES:]
                        if checksum != xxhash.xxh3_64_digest(content):
                            continue
                    return msgspec.msgpack.decode(content[formats.HEADER_BYTES :], type=Bookmark)
        return None

    def _files(self) -> list[tuple[int, Path]]:
        paths = self.folder.glob("*.bookmark") if self.folder else ()
        return sorted(((int(path.stem), path) for path in paths if path.stem.isdigit()), reverse=True)

"""Checkpoints as raw bytes, one file for each rank. They serve trainees whose state is not made of named
tensors."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from ftruntime.formats import refusal
from ftruntime.protocol.head import Checkpoint
from ftruntime.protocol.ids import Position

from .catalogue import BadCheckpoint, durable, settle
from .shelf import NO_COPY, Bytes

FORMAT = 1
NAME = b"FTSHARD"  # the number of the format follows, as a digit
MAGIC = NAME + b"%d" % FORMAT


class PlainStorage:
    """A ``CheckpointStorage`` that keeps one rank's state in one file for each checkpoint, below the job's
    own ``folder``."""

    def __init__(self, folder: Path, position: Position) -> None:
        self._folder = folder
        self._position = position

    def _path(self, name: str) -> Path:
        return self._folder / name / f"rank-{self._position:05d}.shard"

    def write(self, name: str, state: Bytes | None, why: str = "") -> None:
        if state is None:
            raise OSError(why or NO_COPY)
        head = MAGIC + hashlib.blake2b(state.data, digest_size=16).digest()
        durable(self._path(name), head, state)

    def read(self, name: str, size: int) -> Bytes:
        """Read this rank's state, and verify its length and checksum. Raises BadCheckpoint."""
        path = self._path(name)
        try:
            content = path.read_bytes()
        except OSError as error:
            raise BadCheckpoint(f"{path}: {error.strerror}") from None
        number = content[len(NAME) : len(MAGIC)]
        if content.startswith(NAME) and number.isdigit() and (why := refusal(int(number), FORMAT)):
            raise BadCheckpoint(f"{path}: {why}")
        state = content[len(MAGIC) + 16 :]
        if not content.startswith(MAGIC) or len(state) != size:
            raise BadCheckpoint(f"{path} has a state of {len(state)} bytes, not {size}")
        if hashlib.blake2b(state, digest_size=16).digest() != content[len(MAGIC) : len(MAGIC) + 16]:
            raise BadCheckpoint(f"{path} is damaged: its checksum does not fit")
        return np.frombuffer(state, np.uint8)

    def settle(self, recorded: Sequence[Checkpoint], kept: int) -> None:
        settle(self._folder, recorded, kept)


PlainShelf = PlainStorage  # the released name

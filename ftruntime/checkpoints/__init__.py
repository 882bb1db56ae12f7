"""Writing, finding, reading and deleting the checkpoints of real jobs."""

from __future__ import annotations

from .catalogue import BadCheckpoint, Manifest, folder_of, manifest, newest
from .plain import PlainShelf, PlainStorage
from .shelf import CheckpointStorage, Shelf

__all__ = [
    "BadCheckpoint",
    "CheckpointStorage",
    "Manifest",
    "PlainShelf",
    "PlainStorage",
    "Shelf",
    "folder_of",
    "manifest",
    "newest",
]

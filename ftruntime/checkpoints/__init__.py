"""Writing, finding, reading and deleting the checkpoints of real jobs."""

from __future__ import annotations

from .catalogue import BadCheckpoint, Manifest, folder_of, manifest, newest
from .plain import PlainShelf
from .shelf import Shelf

__all__ = ["BadCheckpoint", "Manifest", "PlainShelf", "Shelf", "folder_of", "manifest", "newest"]

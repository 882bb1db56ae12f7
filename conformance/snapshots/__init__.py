"""The conformance suite for checkpoint storage: inherit from ``SnapshotStoreConformance``."""

from __future__ import annotations

from .suite import Kept, SnapshotStoreConformance

__all__ = ["Kept", "SnapshotStoreConformance"]

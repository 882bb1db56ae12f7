"""The conformance suite for checkpoint storage: inherit from ``SnapshotStoreConformance``."""

from .suite import Kept, SnapshotStoreConformance

__all__ = ["Kept", "SnapshotStoreConformance"]

"""The conformance suite for adapters of training frameworks: inherit from ``JobConformance``."""

from __future__ import annotations

from .suite import JobConformance

__all__ = ["JobConformance"]

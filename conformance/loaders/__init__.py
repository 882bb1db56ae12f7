"""The conformance suite for iterable data: inherit from ``LoaderConformance``."""

from __future__ import annotations

from .suite import LoaderConformance

__all__ = ["LoaderConformance"]

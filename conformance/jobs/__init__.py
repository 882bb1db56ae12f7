"""The conformance suite for adapters of training frameworks: inherit from ``JobConformance``."""

from .suite import JobConformance

__all__ = ["JobConformance"]

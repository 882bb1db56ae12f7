"""The conformance suite for transports with one-sided writes: inherit from ``WireConformance``."""

from .suite import End, WireConformance

__all__ = ["End", "WireConformance"]

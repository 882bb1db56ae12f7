"""The conformance suite for sources of samples: inherit from ``SampleSourceConformance``."""

from .suite import SampleSourceConformance

__all__ = ["SampleSourceConformance"]

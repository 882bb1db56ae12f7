"""The conformance suite for a whole job on mock GPUs and several nodes: inherit from ``ScaleConformance``."""

from .suite import ScaleConformance

__all__ = ["ScaleConformance"]

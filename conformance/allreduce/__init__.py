"""The conformance suite for all-reduces across replicas: inherit from ``AllReduceConformance``."""

from .ring import Ring
from .suite import AllReduceConformance

__all__ = ["AllReduceConformance", "Ring"]

"""The conformance suite for iterable data: inherit from ``LoaderConformance``."""

from .suite import LoaderConformance

__all__ = ["LoaderConformance"]

"""The conformance suite for whole fault tolerant runtimes: inherit from ``RuntimeConformance``."""

from __future__ import annotations

from .job import Commit, JobUnderTest, Wish
from .suite import RuntimeConformance

__all__ = ["Commit", "JobUnderTest", "RuntimeConformance", "Wish"]

"""Drives the protocol in real processes: one per rank, over real connections."""

from .job import Settings
from .process import Driver
from .worker import Work

__all__ = ["Driver", "Settings", "Work"]

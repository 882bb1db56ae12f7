"""The conformance suite for devices: inherit from ``DeviceConformance``."""

from __future__ import annotations

from .rank import Bench
from .suite import DeviceConformance

__all__ = ["Bench", "DeviceConformance"]

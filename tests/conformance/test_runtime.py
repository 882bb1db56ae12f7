"""This runtime does what any fault tolerant runtime must, seen from outside."""

from __future__ import annotations

from benchmarks.suites.runtimes import TestFthsdp

__all__ = ["TestFthsdp"]

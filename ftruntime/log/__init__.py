"""The event log that real and emulated runs write, so that their guarantees can be checked (design 4)."""

from __future__ import annotations

from .headlog import HeadLog

__all__ = ["HeadLog"]

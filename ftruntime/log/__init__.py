"""The event log that real and emulated runs write, so that their guarantees can be checked (design 4)."""

from .headlog import HeadLog

__all__ = ["HeadLog"]

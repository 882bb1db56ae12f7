"""The event log that every driver of the protocol writes for the checker (design 4)."""

from __future__ import annotations

from .eventlog import Entry, EventLog, LogError, combine
from .headlog import HeadLog

__all__ = ["Entry", "EventLog", "HeadLog", "LogError", "combine"]

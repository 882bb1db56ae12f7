"""Replays regression schedules: event orders that broke drafts of the protocol (see README.md here)."""

from .catalogue import Schedule, files, read, replay, violations_without
from .checks import Violation
from .player import Player

__all__ = ["Player", "Schedule", "Violation", "files", "read", "replay", "violations_without"]

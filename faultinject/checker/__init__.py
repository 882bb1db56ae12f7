"""The independent checker of the invariants (design section 4). It reads an event log and shares
nothing with the runtime, the emulator or the fault injection."""

from .entries import BadEntry, Entry
from .invariant import Violation
from .narrative import narrate
from .reader import CorruptLog, LogReader
from .run import Checker, InvariantResult, Result, check

__all__ = [
    "BadEntry", "Checker", "CorruptLog", "Entry", "InvariantResult", "LogReader", "Result", "Violation",
    "check", "narrate",
]  # fmt: skip

"""Defines the event that logs, metrics and spans consume, derived from the protocol's events and effects."""

from collections.abc import Callable
from typing import Any, NamedTuple

from ftruntime.protocol.ids import Incarnation, Position, Replica, Round, Step

FAILURES = ("round-failed", "peer-lost", "lease-ended", "own-fault", "absent", "exit")  # kinds of events


class ObservedEvent(NamedTuple):
    """Holds one monitoring event of a rank, at a Unix ``time``. ``more`` has its details as JSON-compatible
    values, under keys that are fixed for each kind of event."""

    time: float
    event: str
    replica: Replica
    incarnation: Incarnation
    position: Position
    round: Round
    step: Step
    more: dict[str, Any]


Sink = Callable[[ObservedEvent], None]

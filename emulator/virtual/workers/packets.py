"""What one worker sends another: one packet for each window of virtual time.

A message is encoded once, however many ranks receive it, and decoded into one shared object.
"""

from functools import lru_cache
from typing import Any

import msgspec

from ftruntime.protocol import messages as m
from ftruntime.protocol.ids import Position

from ..job.commands import Command, Life, Report

# What goes up and down the tree of a replica: nothing else crosses.
InTree = (
    m.Begin | m.Enlist | m.Outcome | m.Seal | m.StartFetch | m.StopFetch | m.Install | m.WriteCheckpoint
    | m.RollCall | m.Finish | m.Vote | m.Sealed | m.Done | m.Fetched | m.Prepared | m.Remark
    | m.Late | m.Evict | m.Prove | m.Stopped | m.Dismiss
)  # fmt: skip
AnyHubMessage = Command | Report

encode = msgspec.msgpack.Encoder().encode
_message = msgspec.msgpack.Decoder(InTree)


class Delivery(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Says when, and between which ranks of a replica, a message is delivered. ``message`` is its index in
    the packet. If ``ordered``, it is delivered after the other events at ``time``."""

    time: float
    life: Life
    source: Position
    to: Position
    message: int
    ordered: bool


class WorkerProgress(msgspec.Struct, frozen=True, array_like=True):
    """Holds the virtual times from which the other workers compute how far they may run (``windows.py``).

    next:   the time of this worker's next event
    felt:   the earliest time at which its non-ring events can affect another worker
    quiet:  as ``felt``, but assuming that votes to commit take effect only through the store
    lanes:  the time of the next event in its lanes
    voted:  the earliest time at which its lanes can affect another worker
    heavy:  the next timestamp with so many events that running them takes far longer than synchronizing
    """

    next: float
    felt: float
    quiet: float
    lanes: float
    voted: float
    heavy: float


class Packet(msgspec.Struct, array_like=True):
    """What a worker sends to another each time that they synchronize. Times are in virtual seconds.

    progress: the sender's time bounds, without the messages that it receives in this exchange
    sent_bounds: for each worker, when the first message to it arrives, and how soon those messages can affect
                 other workers (as ``WorkerProgress.felt`` and ``.quiet``)
    careful:  whether the sender knows of a fault, such as a failing link, that keeps lanes from running ahead
    heeded:   whether some leader would react to a vote to commit without waiting for the store
    tie:      the latest time to which lanes may run ahead
    over:     the time at which the run ends, or infinity while that is unknown
    """

    progress: WorkerProgress
    sent_bounds: list[tuple[float, float, float]]
    careful: bool = False
    heeded: bool = False
    tie: float = float("inf")
    over: float = float("inf")
    deliveries: list[Delivery] = []
    messages: list[bytes] = []
    hub_messages: list[tuple[float, AnyHubMessage]] = []


decode = msgspec.msgpack.Decoder(Packet).decode


class Outbox:
    """Collects the messages for one other worker until the workers next synchronize."""

    def __init__(self) -> None:
        self._seen: dict[int, int] = {}  # by identity: equal messages are mostly one object
        self._kept: list[m.Message] = []  # so that no identity is used twice
        self.deliveries: list[Delivery] = []
        self.messages: list[bytes] = []
        self.hub_messages: list[tuple[float, Any]] = []
        # The earliest delivery, and its earliest effects on other workers, as in ``WorkerProgress``.
        self.first = self.felt = self.quiet = float("inf")

    def message(self, message: m.Message) -> int:
        """Add ``message`` to the packet unless it is there already, and return its index."""
        index = self._seen.get(id(message))
        if index is None:
            index = self._seen[id(message)] = len(self._kept)
            self._kept.append(message)
            self.messages.append(encode(message))
        return index


@lru_cache(maxsize=1024)
def decoded(raw: bytes) -> m.Message:
    """Decode a message. The result is cached, so equal bytes give the same object."""
    found: m.Message = _message.decode(raw)
    return found

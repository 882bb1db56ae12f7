"""Messages between the processes of a real-time run.

Each message carries the virtual time at which to deliver it. A message that arrives after that time is
delivered at once. So the logs of the processes never show a message as received before it was sent.
"""

from __future__ import annotations

from typing import Any, get_args

import msgspec

from ftruntime.protocol import messages as m
from ftruntime.protocol import store as s
from ftruntime.protocol.ids import Address, Incarnation, Replica, Round, Step
from ftruntime.wire import decoder

from ..job.commands import Command, Life, Report

# Messages between ranks of different replicas.
Across = (
    m.Join | m.Chunk | m.Ack | m.Probe | m.Waiting | m.Tap | m.TapAck | m.TapEnd
    | m.RangeRequest | m.RangeData | m.NotHere | m.Checksums | m.UpdateSettings
)  # fmt: skip
AnyRequest = s.Read | s.Cas | s.Put | s.Renew | s.Expire


class Envelope(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The base of all messages. ``time`` says when to deliver one, in virtual seconds."""

    time: float


# -- between workers ------------------------------------------------------------------------------------


class RankMessage(Envelope, frozen=True, array_like=True, tag=True):
    """Carries a protocol message from the rank ``source``, in its ``incarnation``, to another rank."""

    source: Address
    incarnation: Incarnation
    to: Address
    message: Across


class Refused(Envelope, frozen=True, array_like=True, tag=True):
    """Tells rank ``to`` that its connection failed: ``peer``, last seen as ``incarnation``, is
    not running."""

    to: Address
    peer: Address
    incarnation: Incarnation


class Reset(Envelope, frozen=True, array_like=True, tag=True):
    """The process at ``address`` has ended: its connections are reset."""

    address: Address
    incarnation: Incarnation


# -- from a worker to the hub ---------------------------------------------------------------------------


class Listening(Envelope, frozen=True, array_like=True, tag=True):
    """A worker's first message: other workers reach it at ``port``."""

    port: int


class Ready(Envelope, frozen=True, array_like=True, tag=True):
    """The worker is connected to all ``peers`` that the hub has announced."""

    peers: tuple[int, ...]


class Heartbeat(Envelope, frozen=True, array_like=True, tag=True):
    """Tells the hub that an idle worker is still reachable."""


class StoreRequest(Envelope, frozen=True, array_like=True, tag=True):
    """Carries a leader's request to the store. The answer repeats its ``number``."""

    replica: Replica
    number: int
    request: AnyRequest


class StoreWatch(Envelope, frozen=True, array_like=True, tag=True):
    """The leader of ``life`` subscribes to the store's changes."""

    life: Life


class LeaderStatus(msgspec.Struct, frozen=True, array_like=True):
    """Describes a leader. ``leads`` is false if it is presumed dead, and ``trains`` is true while its replica
    trains in the current round."""

    life: Life
    incarnation: Incarnation
    step: Step
    trains: bool
    leads: bool


class LeaderNote(Envelope, frozen=True, array_like=True, tag=True):
    """Reports a replica leader's progress to the coordinating process. ``what`` names a protocol ``Note`` if
    ``note`` is true, and otherwise the ``Hub`` method to call."""

    leader: LeaderStatus
    what: str
    round: Round
    note: bool = False
    ready: float = 0.0


class HostReport(Envelope, frozen=True, array_like=True, tag=True):
    """A report from a host to the hub."""

    report: Report


class LifeEnded(Envelope, frozen=True, array_like=True, tag=True):
    """Tells the hub that all processes of ``life`` have ended."""

    life: Life


class Farewell(Envelope, frozen=True, array_like=True, tag=True):
    """A worker's last message, with its leaders' final states, its message count and its peak memory."""

    final_states: list[list[Any]]
    messages: int
    peak_rss: int


# -- from the hub to a worker ---------------------------------------------------------------------------


class Begin(Envelope, frozen=True, array_like=True, tag=True):
    """Starts a worker's clock. ``zero`` is virtual time 0 on the machine's monotonic clock."""

    zero: float


class Peer(Envelope, frozen=True, array_like=True, tag=True):
    """Announces that worker ``number`` now runs ``replicas``. The receiver connects to ``port`` or, if that
    is None, waits for that worker to connect."""

    number: int
    replicas: tuple[Replica, ...]
    port: int | None = None


class HubCommand(Envelope, frozen=True, array_like=True, tag=True):
    """A command from the hub to the hosts."""

    command: Command


class StoreAnswer(Envelope, frozen=True, array_like=True, tag=True):
    """Carries the store's answer to the worker's request ``number``."""

    number: int
    answer: s.Answer


class StoreChange(Envelope, frozen=True, array_like=True, tag=True):
    """A watch event for the leader of ``life``."""

    life: Life
    change: s.Change


class Finish(Envelope, frozen=True, array_like=True, tag=True):
    """Tells a worker that the run is over."""


AnyEnvelope = (
    RankMessage | Refused | Reset | Listening | Ready | Heartbeat | StoreRequest | StoreWatch
    | LeaderNote | HostReport | LifeEnded | Farewell
    | Begin | Peer | HubCommand | StoreAnswer | StoreChange | Finish
)  # fmt: skip

decode = decoder(*get_args(AnyEnvelope))

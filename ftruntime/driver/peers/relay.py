"""Relays endpoints down a tree of a replica's ranks, so that only the leader stays connected to the store.

A rank publishes its endpoint in the store and disconnects at once, so no rank waits there for another. The
leader sees all endpoints and dials its children. A parent sends each child the endpoints that its subtree
needs, those of the same positions in all replicas, and the child dials its own children. ``Assembled`` goes
back up when a subtree is connected. The leader republishes its ranks' endpoints if the store loses them.

The same connections carry the activity reports that find a hung rank (``handlers/holdups.py``), and the
agreement to abort the replica's collectives (``handlers/_blocked_save.py``).
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

import msgspec

from ftruntime.observe.holdup import Group, Holdup, Survey
from ftruntime.observe.slow_ranks import Workload
from ftruntime.protocol.ids import Address, Position
from ftruntime.protocol.tree import parent
from ftruntime.stores import Client, RankEndpoint, StoreCallbacks
from ftruntime.stores.messages import RankEndpoints
from ftruntime.wire import Connection, Dial, Frame, Handlers, Loop, PeerIdentity, Timer, decoder

from .link import MATE_S

TREE: Final = "tree"  # the kind of a connection from a parent to its child
REST_S: Final = 0.2  # before a child that hung up is dialled again
# A rank without a parent publishes its endpoint again, in case the store has lost it. High positions do so
# seldom, so that a replica of any width makes about a hundred such requests a second at most.
REPEAT_S: Final = 2.0
REPEAT_S_PER_POSITION: Final = 0.1
LONGEST_REPEAT_S: Final = 120.0
Lookup = Callable[[StoreCallbacks, Address], Client]  # a client of the store that watches one rank's endpoint
OnEndpoints = Callable[[tuple[RankEndpoint, ...]], object]


class Inquiry(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The message that a rank sends to its children once a second, to find a rank that hangs.

    host:    the name of the sender's host
    late:    whether some rank has been busy or silent for too long, so all must say what they are doing
    groups:  the process groups for which the leader needs to know how far their members have got
    found:   the leader's verdict on which ranks hold the replica up
    prompt:  ``Survey.prompt`` of the whole replica
    """

    host: str
    late: bool = False
    groups: tuple[Group, ...] = ()
    found: Holdup | None = None
    prompt: str = ""


class Answer(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A rank's report to its parent, once a second, on what the ranks of its subtree are doing."""

    host: str
    survey: Survey
    busiest: tuple[Workload, ...] = ()


class Assembled(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A rank's report to its parent that all ranks of its subtree have started and are connected."""


class AbortOrder(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Tells a child which stage the abort of the replica's collectives has reached."""

    stage: int


class AbortReport(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Tells a parent whether any copy of the state in a subtree is stuck, whether an abort is safe for all
    of its ranks, whether garbage may have reached the state of any, and whether none is known to write to
    its state in the step."""

    is_stuck: bool = False
    is_safe: bool = False
    is_spoilt: bool = False
    is_untouched: bool = False


_decode_up = decoder(Answer, Assembled, AbortReport)
_decode_down = decoder(RankEndpoints, Inquiry, AbortOrder)


class ParentLink:
    """Holds the connection of a rank other than the leader to its parent, and gives ``on_endpoints`` those
    that it relays.

    lookup:  the connection to the store, while this rank publishes its endpoint
    """

    def __init__(self, loop: Loop, on_endpoints: OnEndpoints, lookup: Lookup) -> None:
        self._loop = loop
        self._on_endpoints = on_endpoints
        self._connect = lookup
        self._connection: Connection | None = None
        self._repeat: Timer | None = None
        self._is_assembled = False
        self.on_inquiry: Callable[[Inquiry], object] = lambda inquiry: None
        self.on_abort_order: Callable[[AbortOrder], object] = lambda order: None
        self.lookup: Client | None = None

    def announce(self, endpoint: RankEndpoint) -> None:
        """Publish this rank's own ``endpoint``, on a connection that lasts until the store shows it."""
        callbacks = StoreCallbacks(lambda call, answer: None, None, partial(self._stored, endpoint))
        self.lookup = self._connect(callbacks, (endpoint.replica, endpoint.position))
        self.lookup.announce(endpoint)

    def _stored(self, own: RankEndpoint, endpoints: tuple[RankEndpoint, ...]) -> None:
        mine = (one for one in endpoints if (one.replica, one.position) == (own.replica, own.position))
        if self.lookup is not None and any(one == own or one.life > own.life for one in mine):
            self._leave_store()
            pause_s = min(REPEAT_S + REPEAT_S_PER_POSITION * own.position, LONGEST_REPEAT_S)
            self._repeat = self._loop.after(pause_s, lambda: self.announce(own))

    def _leave_store(self) -> None:
        if self._repeat is not None:
            self._repeat.cancel()
            self._repeat = None
        if self.lookup is not None:
            self.lookup.close()
            self.lookup = None

    def welcome(self, connection: Connection) -> Handlers:
        """Accept the parent's connection, replacing any earlier one. The leader knows this rank by now."""
        self.close()
        connection.outlast(MATE_S)
        self._connection = connection
        if self._is_assembled:
            self.assembled()
        return Handlers(self._relayed, partial(self._lost, connection), _decode_down)

    @property
    def up(self) -> bool:
        return self._connection is not None

    def assembled(self) -> None:
        """Tell the parent, now and after each reconnection, that this rank's subtree is connected."""
        self._is_assembled = True
        self.answer(Assembled())

    def _relayed(self, message: RankEndpoints | Inquiry | AbortOrder, payload: object) -> None:
        if isinstance(message, Inquiry):
            self.on_inquiry(message)
        elif isinstance(message, AbortOrder):
            self.on_abort_order(message)
        else:
            self._on_endpoints(message.seats)

    def _lost(self, connection: Connection, reason: str) -> None:
        """Wait for the parent to dial again. If it has died, ``Links`` reports that, and the replica ends."""
        if connection is self._connection:
            self._connection = None

    def answer(self, answer: Answer | Assembled | AbortReport) -> None:
        if self._connection is not None:
            self._connection.send(Frame(answer))

    def close(self) -> None:
        self._leave_store()
        if self._connection is not None:
            self._connection.close()


class ChildLinks:
    """Holds a rank's connections to its children in the replica's tree, to relay endpoints and hang
    checks."""

    def __init__(self, loop: Loop, own: RankEndpoint, job: str, token: bytes, fan_out: int) -> None:
        self._loop = loop
        self._own = own
        self._me = PeerIdentity(TREE, job, own.replica, own.position, own.life)
        self._token = token
        self._fan_out = fan_out
        self.on_answer: Callable[[Position, Answer], object] = lambda child, answer: None
        self.on_assembled: Callable[[Position], object] = lambda child: None
        self.on_abort_report: Callable[[Position, AbortReport], object] = lambda child, report: None
        self._dialled: dict[Position, RankEndpoint] = {}
        self._children: dict[Position, Connection] = {}
        self._endpoints: dict[Address, RankEndpoint] = {}  # of positions below this one

    def _dial(self, child: RankEndpoint) -> None:
        if self._dialled.get(child.position) is child:
            met, failed = partial(self._met, child), partial(self._gone, child)
            source = self._own.endpoint.host
            Dial(self._loop, child.endpoint, self._token, self._me, _decode_up, met, failed, source)

    def _met(self, child: RankEndpoint, connection: Connection, who: PeerIdentity) -> Handlers | None:
        """Send a child this rank's endpoint, and the known endpoints of its subtree."""
        is_child = (who.replica, who.position, who.life) == (child.replica, child.position, child.life)
        if not is_child or self._dialled.get(child.position) is not child:
            connection.close()  # the endpoint was left in the store by an earlier run
            return None
        self._children[child.position] = connection
        connection.outlast(MATE_S)
        known = (one for one in self._endpoints.values() if self._towards(one.position) == child.position)
        connection.send(Frame(RankEndpoints((self._own, *known))))
        return Handlers(partial(self._heard, child.position), partial(self._gone, child))

    def _heard(self, child: Position, message: Answer | Assembled | AbortReport, payload: object) -> None:
        if isinstance(message, Answer):
            self.on_answer(child, message)
        elif isinstance(message, AbortReport):
            self.on_abort_report(child, message)
        else:
            self.on_assembled(child)

    def _gone(self, child: RankEndpoint, reason: str) -> None:
        if self._dialled.get(child.position) is child:
            self._children.pop(child.position, None)
            self._loop.after(REST_S, lambda: self._dial(child))

    def __contains__(self, child: Position) -> bool:
        """Whether ``child`` is connected."""
        return child in self._children

    def inquire(self, child: Position, inquiry: Inquiry | AbortOrder) -> None:
        if child in self._children:
            self._children[child].send(Frame(inquiry))

    def update_endpoints(self, endpoints: Iterable[RankEndpoint]) -> None:
        """Dial the children that have started, and send each the endpoints that its subtree needs."""
        below: dict[Position, list[RankEndpoint]] = {}
        for endpoint in endpoints:
            child = self._towards(endpoint.position)
            if child is not None:
                self._endpoints[endpoint.replica, endpoint.position] = endpoint
                below.setdefault(child, []).append(endpoint)
            is_mate = (endpoint.replica, endpoint.life) == (self._own.replica, self._own.life)
            if is_mate and endpoint.position == child and self._dialled.get(child) != endpoint:
                self._dialled[child] = endpoint
                self._dial(endpoint)
        for child, news in below.items():
            if child in self._children:
                self._children[child].send(Frame(RankEndpoints(tuple(news))))

    def _towards(self, position: Position) -> Position | None:
        """Return the child whose subtree holds ``position``, or None if that position is not below this
        rank."""
        while (above := parent(position, self._fan_out)) is not None:
            if above == self._own.position:
                return position
            position = above
        return None

    def close(self) -> None:
        self._dialled.clear()
        for connection in self._children.values():
            connection.close()

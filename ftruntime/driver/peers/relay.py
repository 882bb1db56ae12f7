"""Relays endpoints down a tree of a replica's ranks, so that only the leader stays connected to the store.

A rank looks up its parent's endpoint in the store, connects to the parent, and only then publishes its own.
So the tree is fully connected once the leader has seen all endpoints. A parent sends each child the endpoints
that its subtree needs: those of the same positions in all replicas. A rank disconnects from the store when
its parent relays its own endpoint: the leader then knows it, and republishes it if the store loses its data.

The same connections carry the activity reports that find a hung rank (``handlers/holdups.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from ftruntime.observe import Report
from ftruntime.observe.holdup import Group, Holdup, Survey
from ftruntime.observe.slow_ranks import Workload
from ftruntime.protocol import store as s
from ftruntime.protocol.ids import Address, Position
from ftruntime.protocol.tree import parent
from ftruntime.stores import Client, RankEndpoint, StoreCallbacks
from ftruntime.stores.messages import RankEndpoints
from ftruntime.wire import Connection, Dial, Frame, Loop, PeerIdentity, decoder

CHILD: Final = "child"  # the kind of a connection to the parent
REST_S: Final = 0.2  # before a parent that hung up is dialled again
Lookup = Callable[[StoreCallbacks, Address], Client]  # a client of the store that watches one rank's endpoint


class Inquiry(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The message that a rank sends to its children once a second, to find a rank that hangs.

    host:    the name of the sender's host
    late:    whether some rank has been busy or silent for too long, so all must say what they are doing
    groups:  the process groups for which the leader needs to know how far their members have got
    found:   the leader's verdict on which ranks hold the replica up
    """

    host: str
    late: bool = False
    groups: tuple[Group, ...] = ()
    found: Holdup | None = None


class Answer(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A rank's report to its parent, once a second, on what the ranks of its subtree are doing."""

    host: str
    survey: Survey
    busiest: tuple[Workload, ...] = ()


_decode_up = decoder(Answer)
_decode_down = decoder(RankEndpoints, Inquiry)


class ParentLink:
    """Stands in for the store's client (``stores.Client``) at a rank that is not the leader, and talks to its
    parent instead.

    me:      this rank's identity, of the kind ``CHILD``
    source:  the address to dial from
    lookup:  the connection to the store, until the leader knows this rank
    """

    def __init__(
        self,
        loop: Loop,
        me: PeerIdentity,
        above: Position,
        token: bytes,
        callbacks: StoreCallbacks,
        lookup: Lookup,
        source: str,
    ) -> None:
        self._loop = loop
        self._me = me
        self._token = token
        self._callbacks = callbacks
        self._source = source
        self._parent_address: Address = (me.replica, above)
        self._own: RankEndpoint | None = None
        self._parent: RankEndpoint | None = None
        self._connection: Connection | None = None
        self.up = False
        self.reason = ""
        self.on_inquiry: Callable[[Inquiry], object] = lambda inquiry: None
        self.lookup: Client | None = lookup(
            StoreCallbacks(lambda call, answer: None, None, self._found), self._parent_address
        )

    def _found(self, endpoints: tuple[RankEndpoint, ...]) -> None:
        """Accept the parent's endpoint only if it is of the same life as this rank."""
        for endpoint in endpoints:
            if (endpoint.replica, endpoint.position, endpoint.life) == (*self._parent_address, self._me.life):
                if self._parent is None:
                    self._parent = endpoint
                    self._callbacks.seats((endpoint,))
                    self._dial()

    def _hang_up(self) -> None:
        if self.lookup is not None:
            self.lookup.close()
            self.lookup = None

    def _dial(self) -> None:
        assert self._parent is not None
        Dial(
            self._loop,
            self._parent.endpoint,
            self._token,
            self._me,
            _decode_down,
            self._met,
            self._lost,
            self._source,
        )

    def _met(self, connection: Connection, who: PeerIdentity) -> None:
        connection.on_message = lambda message, _: self._relayed(message)
        connection.on_lost = self._lost
        self._connection = connection
        self.up = True
        self.reason = ""
        if self._own is not None:
            self.announce(self._own)

    def _relayed(self, message: RankEndpoints | Inquiry) -> None:
        if isinstance(message, Inquiry):
            self.on_inquiry(message)
            return
        if self.lookup is not None and self._own in message.seats:
            self._hang_up()
        self._callbacks.seats(message.seats)

    def _lost(self, reason: str) -> None:
        """Redial the parent after a delay. If it has died, ``Links`` reports that, and the replica ends."""
        self._connection = None
        self.up = False
        self.reason = reason
        self._loop.after(REST_S, self._dial)

    def announce(self, endpoint: RankEndpoint) -> None:
        """Publish this rank's own ``endpoint``, once the parent is connected."""
        self._own = endpoint
        if self._connection is not None and self.lookup is not None:
            self.lookup.announce(endpoint)

    def ask(self, call: int, request: s.Request) -> None:
        raise AssertionError("only the first rank of a replica asks the store")

    def publish(self, report: Report) -> None:
        raise AssertionError("only the first rank of a replica reports to the store")

    def answer(self, answer: Answer) -> None:
        if self._connection is not None:
            self._connection.send(Frame(answer))

    def drain(self, seconds: float) -> None:
        """Do nothing, because messages are passed to the socket at once."""

    def close(self) -> None:
        self._hang_up()
        if self._connection is not None:
            self._connection.close()


class ChildLinks:
    """Holds a rank's connections to its children in the replica's tree, to relay endpoints and hang
    checks."""

    def __init__(self, position: Position, fan_out: int) -> None:
        self._position = position
        self._fan_out = fan_out
        self.on_answer: Callable[[Position, Answer], object] = lambda child, answer: None
        self._children: dict[Position, Connection] = {}
        self._endpoints: dict[Address, RankEndpoint] = {}  # of positions below this one

    def welcome(self, connection: Connection, child: Position) -> None:
        """Accept a child's connection, replacing any earlier one, and send it the known endpoints of its
        subtree."""
        self._children[child] = connection
        connection.decode = _decode_up
        connection.on_message = lambda message, _: self.on_answer(child, message)
        connection.on_lost = lambda reason: self._gone(child, connection)
        known = tuple(
            endpoint for endpoint in self._endpoints.values() if self._towards(endpoint.position) == child
        )
        connection.send(Frame(RankEndpoints(known)))

    def _gone(self, child: Position, connection: Connection) -> None:
        if self._children.get(child) is connection:
            del self._children[child]

    def __contains__(self, child: Position) -> bool:
        """Whether ``child`` is connected."""
        return child in self._children

    def inquire(self, child: Position, inquiry: Inquiry) -> None:
        if child in self._children:
            self._children[child].send(Frame(inquiry))

    def update_endpoints(self, endpoints: Iterable[RankEndpoint]) -> None:
        """Send each child the endpoints that its subtree needs."""
        below: dict[Position, list[RankEndpoint]] = {}
        for endpoint in endpoints:
            child = self._towards(endpoint.position)
            if child is not None:
                self._endpoints[endpoint.replica, endpoint.position] = endpoint
                below.setdefault(child, []).append(endpoint)
        for child, news in below.items():
            if child in self._children:
                self._children[child].send(Frame(RankEndpoints(tuple(news))))

    def _towards(self, position: Position) -> Position | None:
        """Return the child whose subtree holds ``position``, or None if that position is not below this
        rank."""
        while (above := parent(position, self._fan_out)) is not None:
            if above == self._position:
                return position
            position = above
        return None

    def close(self) -> None:
        for connection in self._children.values():
            connection.close()

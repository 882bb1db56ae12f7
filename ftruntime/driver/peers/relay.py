"""Relays endpoints along a replica's tree, so that only its first rank stays connected to the store.

A rank looks up its parent's endpoint in the store once, and disconnects. It then announces its own endpoint
to the parent, and gets those of other ranks from it. A parent forwards its children's announcements, and
sends each child the endpoints that its subtree needs: those of the same positions in all replicas.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from ftruntime.observe import Report
from ftruntime.protocol import store as s
from ftruntime.protocol.ids import Address, Position
from ftruntime.protocol.tree import parent
from ftruntime.stores import Client, RankEndpoint, StoreCallbacks
from ftruntime.stores.messages import Announce, Publish, RankEndpoints
from ftruntime.wire import Connection, Dial, Frame, Loop, PeerIdentity, decoder

CHILD: Final = "child"  # the kind of a connection to the parent
REST_S: Final = 0.2  # before a parent that hung up is dialled again
_decode_up, _decode_down = decoder(Announce, Publish), decoder(RankEndpoints)
Lookup = Callable[[StoreCallbacks, Address], Client]  # a client of the store that watches one rank's endpoint


class Upwards:
    """The store's side of a rank that is not the first of its replica; see ``stores.Client``.

    me:      this rank's identity, of the kind ``CHILD``
    source:  the address to dial from
    lookup:  the connection to the store, until the parent is found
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
        self._loop, self._me, self._token, self._callbacks, self._source = loop, me, token, callbacks, source
        self._above: Address = (me.replica, above)
        self._seats: dict[Address, RankEndpoint] = {}
        self._parent: RankEndpoint | None = None
        self._connection: Connection | None = None
        self.up, self.reason = False, ""
        self.lookup: Client | None = lookup(
            StoreCallbacks(lambda call, answer: None, None, self._found), self._above
        )

    def _found(self, seats: tuple[RankEndpoint, ...]) -> None:
        """Accept the parent's endpoint only if it is of the same life as this rank."""
        for seat in seats:
            if (seat.replica, seat.position, seat.life) == (*self._above, self._me.life):
                if self._parent is None:
                    self._parent = seat
                    self._loop.soon(self._hang_up)
                    self._callbacks.seats((seat,))
                    self._dial()

    def _hang_up(self) -> None:
        if self.lookup is not None:
            self.lookup.close()
            self.lookup = None

    def _dial(self) -> None:
        assert self._parent is not None
        Dial(
            self._loop, self._parent.endpoint, self._token, self._me, _decode_down, self._met, self._lost,
            self._source,
        )  # fmt: skip

    def _met(self, connection: Connection, who: PeerIdentity) -> None:
        connection.on_message = lambda message, _: self._callbacks.seats(message.seats)
        connection.on_lost = self._lost
        self._connection, self.up, self.reason = connection, True, ""
        for seat in self._seats.values():
            connection.send(Frame(Announce(seat)))

    def _lost(self, reason: str) -> None:
        """Redial. A live parent accepts at once; a dead one ends the replica, as the links report."""
        self._connection, self.up, self.reason = None, False, reason
        self._loop.after(REST_S, self._dial)

    def announce(self, seat: RankEndpoint) -> None:
        self._seats[seat.replica, seat.position] = seat
        if self._connection is not None:
            self._connection.send(Frame(Announce(seat)))

    def ask(self, call: int, request: s.Request) -> None:
        raise AssertionError("only the first rank of a replica asks the store")

    def publish(self, report: Report) -> None:
        """Pass a rank's wait towards the leader."""
        if self._connection is not None:
            self._connection.send(Frame(Publish(report)))

    def drain(self, seconds: float) -> None:
        """Nothing to do: messages have been passed to the socket already."""

    def close(self) -> None:
        self._hang_up()
        if self._connection is not None:
            self._connection.close()


class Downwards:
    """The children of the rank at ``position``. ``announce`` and ``waiting`` pass their messages upwards."""

    def __init__(
        self,
        position: Position,
        fan_out: int,
        announce: Callable[[RankEndpoint], object],
        waiting: Callable[[str], object],
    ) -> None:
        self._position, self._fan_out, self._announce, self._waiting = position, fan_out, announce, waiting
        self._children: dict[Position, Connection] = {}
        self._seats: dict[Address, RankEndpoint] = {}  # of positions below this one

    def welcome(self, connection: Connection, child: Position) -> None:
        """A child has dialled, perhaps not for the first time."""
        self._children[child] = connection
        connection.decode = _decode_up
        connection.on_message = self._received
        connection.on_lost = lambda reason: self._gone(child, connection)
        known = tuple(seat for seat in self._seats.values() if self._towards(seat.position) == child)
        connection.send(Frame(RankEndpoints(known)))

    def _received(self, message: Announce | Publish, payload: object) -> None:
        if isinstance(message, Announce):
            self._announce(message.seat)
        else:
            self._waiting(message.report.waiting)

    def _gone(self, child: Position, connection: Connection) -> None:
        if self._children.get(child) is connection:
            del self._children[child]

    def seated(self, seats: Iterable[RankEndpoint]) -> None:
        """Send each child the endpoints that its subtree needs."""
        below: dict[Position, list[RankEndpoint]] = {}
        for seat in seats:
            child = self._towards(seat.position)
            if child is not None:
                self._seats[seat.replica, seat.position] = seat
                below.setdefault(child, []).append(seat)
        for child, news in below.items():
            if child in self._children:
                self._children[child].send(Frame(RankEndpoints(tuple(news))))

    def _towards(self, position: Position) -> Position | None:
        """The child in whose subtree ``position`` is; None if it is not below."""
        while (above := parent(position, self._fan_out)) is not None:
            if above == self._position:
                return position
            position = above
        return None

    def close(self) -> None:
        for connection in self._children.values():
            connection.close()

"""One rank's outgoing connections: when they are made, and how their loss is reported.

Each direction is a connection of its own, owned by the sender: it dials, notices the end, and dials again.

    state     leaves to  when
    --------  ---------  ------------------------------------------------------------------------
    UNKNOWN   DIALLING   the peer's endpoint is known
    DIALLING  UP         the handshake succeeded
              AWAY       refused, or another life answers: queued frames are lost
    UP        REDIALLING the connection broke, but the process may live: it is dialled again at once
              AWAY       ... within the own replica, where nothing may be lost
    REDIALLING UP        the same life answered: frames in flight are lost, a transient error
              AWAY       the redial failed: the peer is lost
    AWAY      DIALLING   a later life has an endpoint; or after a delay, as a stopped process may resume

So a dead process is reported as ``lost`` within one round trip, and a mere reset as ``reconnected``. Frames
to a rank of another replica that is unknown or away are refused.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from ftruntime.protocol.ids import Address, Incarnation, MemberId, Replica
from ftruntime.stores import RankEndpoint
from ftruntime.wire import QUEUED, TURN, Connection, Dial, Frame, Loop, PeerIdentity, decoder

REST_S: Final = 1.0  # before a peer that is away is tried again
WAITING: Final = 4096  # frames kept for a connection that is being made


class Registration(msgspec.Struct, frozen=True, array_like=True, tag="Named"):
    """Sent by the accepting rank: its incarnation, and the ``card`` of its all-reduce back end."""

    incarnation: Incarnation
    card: bytes = b""


class LinkState(enum.IntEnum):
    UNKNOWN = 0
    DIALLING = 1
    UP = 2
    REDIALLING = 3
    AWAY = 4


MOVES: Final = {
    LinkState.UNKNOWN: {LinkState.DIALLING},
    LinkState.DIALLING: {LinkState.UP, LinkState.AWAY, LinkState.DIALLING},
    LinkState.UP: {LinkState.REDIALLING, LinkState.AWAY, LinkState.DIALLING},
    LinkState.REDIALLING: {LinkState.UP, LinkState.AWAY, LinkState.DIALLING},
    LinkState.AWAY: {LinkState.DIALLING},
}
_decode = decoder(Registration)


class LinkCallbacks(NamedTuple):
    """A link's reports to its rank. All are called from the loop, never from within ``send``."""

    lost: Callable[[Address, Incarnation, str], object]
    reconnected: Callable[[Address, str], object]
    settled: Callable[[], object]
    lives: Lives


class Lives:
    """The incarnation and the all-reduce card of the last few lives of each replica."""

    KEPT: Final = 8

    def __init__(self) -> None:
        self._known: dict[Replica, dict[int, Incarnation]] = {}
        self._cards: dict[MemberId, bytes] = {}

    def name(self, replica: Replica, life: int, incarnation: Incarnation, card: bytes = b"") -> None:
        if incarnation:
            lives = self._known.setdefault(replica, {})
            lives[life] = incarnation
            if card:
                self._cards[MemberId(replica, incarnation)] = card
            while len(lives) > self.KEPT:
                self._cards.pop(MemberId(replica, lives.pop(min(lives))), None)

    def card(self, member: MemberId) -> bytes | None:
        """The card that ``member`` has published; None: none yet. Any thread may call."""
        return self._cards.get(member)

    def of(self, replica: Replica, life: int) -> Incarnation:
        """0 while it is not known to have registered."""
        return self._known.get(replica, {}).get(life, 0)


class Link:
    """The link to the rank at ``address``, in one lane. ``turn``, ``room``: as of a connection."""

    def __init__(
        self,
        loop: Loop,
        address: Address,
        token: bytes,
        me: Callable[[], PeerIdentity],
        callbacks: LinkCallbacks,
        turn: int = TURN,
        room: int = QUEUED,
    ) -> None:
        self._loop, self.address, self._token, self._me, self._callbacks = loop, address, token, me, callbacks
        self._turn, self._room = turn, room
        self.state = LinkState.UNKNOWN
        self._seat: RankEndpoint | None = None
        self._connection: Connection | None = None
        self._waiting: deque[Frame] = deque()
        self._reported = False  # that it is away
        self._source = ""
        self._moves = 0

    @property
    def mate(self) -> bool:
        """Within the own replica."""
        return self.address[0] == self._me().replica

    @property
    def queued(self) -> bool:
        """Whether something waits to be sent over a connection that is up."""
        return self._connection is not None and self._connection.open and self._connection.queued > 0

    def aim(self, seat: RankEndpoint, source: str) -> None:
        """Connect to the peer at ``seat``; a later life replaces an earlier one."""
        if self._seat is not None and (seat == self._seat or seat.life < self._seat.life):
            return
        former, was = self._seat, self.state
        self._seat, self._source = seat, source
        if was in (LinkState.UP, LinkState.REDIALLING) and former is not None:
            self._close()
            self._report(former, "a later life of it has begun")
        self._reported = False
        self._dial()

    def send(self, frame: Frame) -> None:
        """Send, keep until the connection is up, or report that the peer is away."""
        if self.state is LinkState.UP and self._connection is not None:
            self._connection.send(frame)
        elif self.state is LinkState.AWAY or (self.state is LinkState.UNKNOWN and not self.mate):
            self._loop.soon(self._refuse)
        elif len(self._waiting) < WAITING:
            self._waiting.append(frame)
        else:
            self._loop.soon(lambda: self._away("too much waits for its connection"))

    def report_again(self) -> None:
        """If the peer is away, the next ``send`` reports that once more."""
        self._reported = False

    def withdraw(self, tag: object) -> None:
        """Send nothing of ``tag`` that has not begun."""
        self._waiting = deque(frame for frame in self._waiting if frame.tag != tag)
        if self._connection is not None:
            self._connection.withdraw(tag)

    def pause(self, paused: bool) -> None:
        """Of the present connection only."""
        if self._connection is not None:
            self._connection.pause(paused)

    def renew(self) -> None:
        """Replace the connection; ``reconnected`` or ``lost`` reports the result."""
        if self.state is LinkState.UP:
            self._close()
            self._broke("a fresh connection is wanted")
        elif self.state is not LinkState.REDIALLING:
            self._loop.soon(self._refuse)

    # -- the connection ------------------------------------------------------------------------

    def _dial(self) -> None:
        assert self._seat is not None
        self._move(LinkState.DIALLING)
        self._reach(self._seat, self._up, self._away)

    def _reach(
        self,
        seat: RankEndpoint,
        met: Callable[[Connection, PeerIdentity], None],
        failed: Callable[[str], None],
    ) -> None:
        """Dial ``seat``; the result is ignored if the link was closed or has changed state meanwhile."""
        moves = self._moves

        def outdated() -> bool:
            return seat is not self._seat or moves != self._moves

        def arrived(connection: Connection, who: PeerIdentity) -> None:
            if outdated():
                connection.close()
            elif (who.replica, who.position, who.life) != (seat.replica, seat.position, seat.life):
                connection.close()
                failed(f"rank {who.replica}/{who.position} in its life {who.life} answers instead")
            else:
                met(connection, who)

        def refused(reason: str) -> None:
            if not outdated():
                failed(reason)

        Dial(self._loop, seat.endpoint, self._token, self._me(), _decode, arrived, refused, self._source)

    def _up(self, connection: Connection, who: PeerIdentity) -> None:
        reconnected = self.state is LinkState.REDIALLING
        self._move(LinkState.UP)
        self._reported = False
        self._connection, connection.turn, connection.room = connection, self._turn, self._room
        lives = self._callbacks.lives
        lives.name(who.replica, who.life, who.incarnation)
        connection.on_message = lambda said, _: lives.name(who.replica, who.life, said.incarnation, said.card)
        connection.on_lost = lambda reason: self._ended(connection, reason)
        if reconnected:
            self._waiting.clear()  # the protocol resends what was lost, in order
            self._callbacks.reconnected(self.address, "the connection was reset")
        while self._waiting:
            connection.send(self._waiting.popleft())
        self._callbacks.settled()

    def _ended(self, connection: Connection, reason: str) -> None:
        """Ignores a connection that has been replaced."""
        if connection is self._connection:
            self._broke(reason)

    def _broke(self, reason: str) -> None:
        """Redial to find out whether the process is still alive."""
        self._connection = None
        if self.mate:
            return self._away(reason)
        self._move(LinkState.REDIALLING)
        assert self._seat is not None
        self._reach(self._seat, self._up, lambda why: self._away(f"{reason}; {why}"))

    def _away(self, reason: str) -> None:
        seat = self._seat
        if seat is None or self.state is LinkState.AWAY:
            return
        had = self.state is not LinkState.DIALLING or bool(self._waiting)
        self._close()
        self._move(LinkState.AWAY)
        self._waiting.clear()
        if had:
            self._report(seat, reason)
        self._loop.after(REST_S, lambda: self._try_again(seat))
        self._callbacks.settled()

    def _try_again(self, seat: RankEndpoint) -> None:
        if seat is self._seat and self.state is LinkState.AWAY:
            self._dial()

    def _refuse(self) -> None:
        """Report a send to an absent peer, once for each absence."""
        if self.state is LinkState.AWAY and not self._reported and self._seat is not None:
            self._report(self._seat, "connection refused")
        elif self.state is LinkState.UNKNOWN:
            self._callbacks.lost(self.address, 0, "it has never been there")

    def _report(self, seat: RankEndpoint, reason: str) -> None:
        self._reported = True
        self._callbacks.lost(self.address, self._callbacks.lives.of(seat.replica, seat.life), reason)

    def _close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def close(self) -> None:
        """The rank ends."""
        self._seat = None
        self._waiting.clear()
        self._close()

    def _move(self, state: LinkState) -> None:
        assert state in MOVES[self.state], f"link to {self.address}: {self.state.name} to {state.name}"
        self.state = state
        self._moves += 1

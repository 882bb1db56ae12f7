"""The embedded store: the register served over TCP by one process, durable on its disk.

Requests that arrive in one loop iteration share one fsync; replies and watch events are sent after it. If the
write fails the store stops, and no client has seen those changes. After a restart or a pause every lease gets
its full time again, because renewals may have been missed.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from ftruntime.observe import Board
from ftruntime.wire import Connection, Endpoint, Frame, Listener, Loop, PeerIdentity, Timer, decoder
from ftruntime.wire.frames import MAX_BODY

from .at_rest import PULSE_S, write_pulse
from .durable import DurableRegister
from .messages import (
    Announce,
    Changed,
    CurrentState,
    Publish,
    RankEndpoint,
    RankEndpoints,
    StatusReply,
    StatusRequest,
    StoreReply,
    StoreRequest,
    Subscribe,
)

TURN_BYTES = 64 << 10  # of one client at a time, so that a flood of requests does not hold up the others
Request = StoreRequest | Subscribe | Announce | Publish | StatusRequest
Reply = StoreReply | Changed | RankEndpoints | CurrentState | StatusReply
decode_requests = decoder(StoreRequest, Subscribe, Announce, Publish, StatusRequest)


class _Guest:
    """One connection. ``subscribed``: it has been sent the current state; ``asked``: what it watches."""

    __slots__ = ("asked", "connection", "kind", "subscribed")

    def __init__(self, connection: Connection, kind: str) -> None:
        self.connection, self.kind = connection, kind
        self.subscribed, self.asked = False, Subscribe(False)

    def hears(self, reply: Reply) -> bool:
        """Whether this client is subscribed to ``reply``."""
        if isinstance(reply, Changed):
            return self.subscribed and self.asked.changes
        return self.subscribed and isinstance(reply, RankEndpoints) and bool(self.wanted(reply.seats))

    def wanted(self, seats: Iterable[RankEndpoint]) -> tuple[RankEndpoint, ...]:
        of = self.asked.of
        return tuple(seat for seat in seats if of is None or (seat.replica, seat.position) == of)


class EmbeddedStore:
    """Serves the register in ``folder`` at ``host``:``port`` (0: any free port; see ``endpoint``).

    Raises DamagedLog, and OSError when the folder or the address is unavailable.
    """

    def __init__(
        self,
        loop: Loop,
        folder: Path,
        token: bytes,
        job: str,
        host: str = "127.0.0.1",
        port: int = 0,
        history: bool = False,
    ) -> None:
        self._loop = loop
        self._durable = DurableRegister(folder, history)
        self._durable.register.prolong(loop.now())
        self._guests: dict[int, _Guest] = {}
        self._met = 0
        self._board = Board()
        self._work: list[tuple[_Guest, Request]] = []
        self._timer: Timer | None = None
        who = PeerIdentity("store", job)
        try:
            self._listener = Listener(loop, host, port, token, lambda: who, decode_requests, self._welcome)
        except OSError:
            self._durable.close()
            raise
        loop.on_pause = lambda: self._durable.register.prolong(loop.now())
        self._arm()
        self._folder = folder
        self._beat()

    def _beat(self) -> None:
        write_pulse(self._folder, self._board.all())
        self._pulse_timer = self._loop.after(PULSE_S, self._beat)

    @property
    def endpoint(self) -> Endpoint:
        return self._listener.endpoint

    @property
    def in_use(self) -> bool:
        """Whether a rank is connected."""
        return any(guest.kind == "rank" for guest in self._guests.values())

    def _welcome(self, connection: Connection, who: PeerIdentity) -> None:
        self._met += 1
        number, guest = self._met, _Guest(connection, who.kind)
        self._guests[number] = guest
        connection.payloads = 0  # no request has one
        connection.turn = TURN_BYTES
        connection.room = 2 * MAX_BODY  # a client that stops reading is dropped, and can connect again
        connection.on_message = lambda message, _: self._heard(guest, message)
        connection.on_lost = lambda reason: self._guests.pop(number, None)

    def _heard(self, guest: _Guest, message: Request) -> None:
        if not self._work:
            self._loop.soon(self._serve)
        self._work.append((guest, message))

    def _serve(self) -> None:
        """Execute all pending requests, make them durable, and only then send the replies, in order."""
        work, self._work = self._work, []
        out: list[tuple[_Guest | None, Reply]] = []
        now = self._loop.now()
        for guest, message in work:
            out += self._carry_out(guest, message, now)
        self._durable.expire_due(now)
        out += self._changes()
        self._durable.commit()
        for guest, frames in self._addressed(out):
            guest.connection.send_all(frames)
        self._arm()

    def _carry_out(self, guest: _Guest, message: Request, now: float) -> list[tuple[_Guest | None, Reply]]:
        """Execute ``message``. Returns (recipient, reply): the answer first, then changes for watchers
        (None)."""
        if isinstance(message, StoreRequest):
            answer = self._durable.execute(message.request, now)
            return [(guest, StoreReply(message.call, answer)), *self._changes()]
        if isinstance(message, Announce):
            return [(None, RankEndpoints((message.seat,)))] if self._durable.sit(message.seat) else []
        if isinstance(message, Publish):
            self._board.put(message.report)
            if message.report.phase == "away":  # the launcher may end the job, and kill this process, next
                write_pulse(self._folder, self._board.all())
            return []
        if isinstance(message, StatusRequest):
            return [(guest, StatusReply(self._durable.register.view(), self._board.all()))]
        guest.asked = message
        view = self._durable.register.view() if message.changes else None
        return [(guest, CurrentState(view, guest.wanted(self._durable.seats.values())))]

    def _changes(self) -> list[tuple[_Guest | None, Reply]]:
        return [(None, Changed(change)) for change in self._durable.take_changes()]

    def _addressed(self, out: Iterable[tuple[_Guest | None, Reply]]) -> Iterable[tuple[_Guest, list[Frame]]]:
        """The frames for each client, in order; broadcasts are encoded once. A new subscriber gets the
        current state before any change."""
        heard: dict[int, list[Frame]] = {number: [] for number in self._guests}
        numbers = {guest: number for number, guest in self._guests.items()}
        for guest, reply in out:
            frame = Frame(reply)
            if guest is not None:
                if guest in numbers:
                    heard[numbers[guest]].append(frame)
                    guest.subscribed |= isinstance(reply, CurrentState)
                continue
            for number, other in self._guests.items():
                if other.hears(reply):
                    heard[number].append(frame.again())
        return [(guest, heard[number]) for number, guest in self._guests.items() if heard[number]]

    def _arm(self) -> None:
        """Wake up when the next lease ends."""
        if self._timer is not None:
            self._timer.cancel()
        leases = self._durable.register.leases.values()
        if leases:
            due = min(lease.expires for lease in leases)
            self._timer = self._loop.after(max(0.0, due - self._loop.now()), self._serve)

    def close(self) -> None:
        self._pulse_timer.cancel()
        write_pulse(self._folder, self._board.all())
        self._listener.close()
        for guest in self._guests.values():
            guest.connection.close()
        self._durable.close()

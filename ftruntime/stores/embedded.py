"""The embedded store: one process serves a job's head, records and leases over TCP, and logs them to disk.

Requests that arrive in one loop iteration share one fsync; replies and watch events are sent after it. If the
write fails the store stops, and no client has seen those changes. After a restart or a pause every lease gets
its full time again, because renewals may have been missed.
"""

import resource
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from ftruntime.observe import Board
from ftruntime.observe.report import STOPPED
from ftruntime.protocol.ids import Address
from ftruntime.protocol.record import Reason
from ftruntime.wire import Connection, Endpoint, Frame, Handlers, Listener, Loop, PeerIdentity, Timer, decoder
from ftruntime.wire.frames import MAX_BODY

from .at_rest import PULSE_S, write_pulse
from .durable import DurableRegister
from .messages import (
    Announce,
    Changed,
    CurrentState,
    Publish,
    RankEndpoints,
    StatusReply,
    StatusRequest,
    StoreReply,
    StoreRequest,
    Subscribe,
)

TURN_BYTES = 64 << 10  # of one client at a time, so that a flood of requests does not hold up the others
OWN_FILES = 16  # descriptors that a burst of starting ranks must leave for the log and the pulse
Request = StoreRequest | Subscribe | Announce | Publish | StatusRequest
Reply = StoreReply | Changed | RankEndpoints | CurrentState | StatusReply
decode_requests = decoder(StoreRequest, Subscribe, Announce, Publish, StatusRequest)


@dataclass(eq=False, slots=True)
class _Guest:
    """One client's connection. ``of`` is the only rank whose endpoint it watches, or None for all ranks."""

    connection: Connection
    kind: str
    of: Address | None = None


Outbox = dict[_Guest, list[Frame]]  # in order, for each client


def _broadcast(reply: Reply, guests: Iterable[_Guest], out: Outbox) -> None:
    frame = Frame(reply)  # encoded once
    for guest in guests:
        out[guest].append(frame.again())


class EmbeddedStore:
    """Serves the consensus store kept in ``folder`` at ``host``:``port`` (0: any port; see ``endpoint``).

    A job without a launcher gives no folder, since its restart begins with a new store.
    Raises DamagedLog, and OSError when the folder or the address is unavailable.
    """

    def __init__(
        self,
        loop: Loop,
        folder: Path | None,
        token: bytes,
        job: str,
        host: str = "127.0.0.1",
        port: int = 0,
        history: bool = False,
        job_id: str = "",
    ) -> None:
        self._loop = loop
        self._durable = DurableRegister(folder, history)
        self._durable.register.prolong(loop.now())
        self._guests: dict[_Guest, None] = {}  # ordered sets, so that a simulation can be replayed
        # By the rank that they watch, or None for all. A starting rank briefly watches itself.
        self._watchers: dict[Address | None, dict[_Guest, None]] = {}
        self._register_watchers: dict[_Guest, None] = {}
        self._board = Board()
        self._work: list[tuple[_Guest, Request]] = []
        self._timer: Timer | None = None
        who = PeerIdentity("store", job, lane=job_id)
        try:
            self._listener = Listener(loop, host, port, token, lambda: who, decode_requests, self._welcome)
        except OSError:
            self._durable.close()
            raise
        most_guests = resource.getrlimit(resource.RLIMIT_NOFILE)[0] - OWN_FILES
        self._listener.room = lambda: most_guests - len(self._guests)
        loop.on_pause = lambda: self._durable.register.prolong(loop.now())
        self._arm()
        self._folder = folder
        self._beat()

    def _write_pulse(self) -> None:
        if self._folder is not None:
            write_pulse(self._folder, self._board.all())

    def _beat(self) -> None:
        self._write_pulse()
        self._pulse_timer = self._loop.after(PULSE_S, self._beat)

    @property
    def endpoint(self) -> Endpoint:
        return self._listener.endpoint

    @property
    def in_use(self) -> bool:
        """Whether a rank is connected."""
        return any(guest.kind == "rank" for guest in self._guests)

    @property
    def awaits_save(self) -> bool:
        """Whether a member with a lease is leaving, or shows that it makes a last save."""
        register = self._durable.register
        records = [record for member, record in register.records.items() if member in register.leases]
        needs = [record.saving.need for record in records if record.saving.need]
        return any(one.leaving or one.done for one in records) or any(
            need.reason is not Reason.ROUTINE for need in needs
        )

    def _welcome(self, connection: Connection, who: PeerIdentity) -> Handlers:
        guest = _Guest(connection, who.kind)
        self._guests[guest] = None
        connection.turn = TURN_BYTES
        connection.room = 2 * MAX_BODY  # a client that stops reading is dropped, and can connect again
        return Handlers(lambda message, _: self._heard(guest, message), lambda reason: self._left(guest))

    def _left(self, guest: _Guest) -> None:
        self._guests.pop(guest, None)
        self._unwatch(guest)

    def _unwatch(self, guest: _Guest) -> None:
        self._register_watchers.pop(guest, None)
        watchers = self._watchers.get(guest.of, {})
        watchers.pop(guest, None)
        if not watchers:
            self._watchers.pop(guest.of, None)

    def _heard(self, guest: _Guest, message: Request) -> None:
        if not self._work:
            self._loop.soon(self._serve)
        self._work.append((guest, message))

    def _serve(self) -> None:
        """Execute all pending requests, make them durable, and only then send the replies, in order."""
        work, self._work = self._work, []
        out: Outbox = defaultdict(list)
        now = self._loop.now()
        for guest, message in work:
            self._carry_out(guest, message, now, out)
        self._durable.expire_due(now)
        self._add_changes(out)
        self._durable.commit()
        for guest, frames in out.items():
            if guest in self._guests:
                guest.connection.send_all(frames)
        self._arm()

    def _carry_out(self, guest: _Guest, message: Request, now: float, out: Outbox) -> None:
        """Execute a client's ``message``. Add the reply to ``out``, followed by any events for watchers."""
        if isinstance(message, StoreRequest):
            answer = self._durable.execute(message.request, now)
            out[guest].append(Frame(StoreReply(message.call, answer)))
            self._add_changes(out)
        elif isinstance(message, Announce):
            if self._durable.sit(seat := message.seat):
                of_it = self._watchers.get((seat.replica, seat.position), ())
                _broadcast(RankEndpoints((seat,)), (*self._watchers.get(None, ()), *of_it), out)
        elif isinstance(message, Publish):
            self._board.put(message.report)
            if message.report.phase in ("away", "done", STOPPED):  # the launcher may kill this process next
                self._write_pulse()
        elif isinstance(message, StatusRequest):
            out[guest].append(Frame(StatusReply(self._durable.register.view(), self._board.all())))
        elif guest in self._guests:
            out[guest].append(Frame(self._subscribed(guest, message)))

    def _subscribed(self, guest: _Guest, asked: Subscribe) -> CurrentState:
        """Subscribe ``guest`` to the changes ``asked`` for, and return the state that they start from."""
        self._unwatch(guest)
        guest.of = asked.of
        if asked.changes:
            self._register_watchers[guest] = None
        self._watchers.setdefault(asked.of, {})[guest] = None
        seats = self._durable.seats
        wanted = seats if asked.of is None else [asked.of]
        view = self._durable.register.view() if asked.changes else None
        return CurrentState(view, tuple(seats[address] for address in wanted if address in seats))

    def _add_changes(self, out: Outbox) -> None:
        for change in self._durable.take_changes():
            _broadcast(Changed(change), self._register_watchers, out)

    def _arm(self) -> None:
        """Set a timer for the moment at which the next lease ends."""
        if self._timer is not None:
            self._timer.cancel()
        leases = self._durable.register.leases.values()
        if leases:
            due = min(lease.expires for lease in leases)
            self._timer = self._loop.after(max(0.0, due - self._loop.now()), self._serve)

    def close(self) -> None:
        self._pulse_timer.cancel()
        self._write_pulse()
        self._listener.close()
        for guest in list(self._guests):
            guest.connection.close()
        self._durable.close()

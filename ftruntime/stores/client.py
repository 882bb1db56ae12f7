"""The client of the embedded store: one connection, reopened whenever it breaks.

Requests on a broken connection stay unanswered, which the protocol allows. After reconnecting, the watch
delivers the current state and the leases that have ended meanwhile.
"""

import time
from collections import deque
from typing import Any

from ftruntime.observe import Report
from ftruntime.protocol.ids import Address
from ftruntime.wire import Connection, Dial, Endpoint, Frame, Handlers, Loop, PeerIdentity, decoder

from . import messages
from .seam import StoreCallbacks
from .watch_delivery import WatchDelivery

FIRST_REST_S, LAST_REST_S = 0.02, 1.0  # back-off between connection attempts
SILENT_S = 10.0  # reconnect if the store's host acknowledges nothing for this long
_POLL_S = 0.002  # between the reads of a drain

_Incoming = messages.StoreReply | messages.Changed | messages.RankEndpoints | messages.CurrentState
decode_answers = decoder(messages.StoreReply, messages.Changed, messages.RankEndpoints, messages.CurrentState)


class EmbeddedClient:
    """Sends requests to the store at ``endpoint``, and watches its changes.

    source:  the address to dial from
    of:      the only rank whose endpoint is of interest; None: all are
    job_id:  that of the launcher whose store it must be, if any. A later launcher may get the same address,
             and a rank would take its store for one that has lost data, and refill it (!)
    """

    def __init__(
        self,
        loop: Loop,
        endpoint: Endpoint,
        token: bytes,
        who: PeerIdentity,
        callbacks: StoreCallbacks,
        source: str = "",
        of: Address | None = None,
        job_id: str = "",
    ) -> None:
        self._job_id = job_id
        self._loop, self._endpoint, self._token, self._who = loop, endpoint, token, who
        self._callbacks, self._news, self._source = callbacks, WatchDelivery(callbacks, self._send), source
        self._connection: Connection | None = None
        self._rest = FIRST_REST_S
        self._of, self._closed = of, False
        self._unsent: list[messages.StoreRequest] = []
        self._unanswered = 0  # requests on the present connection
        self._received: deque[_Incoming] = deque()
        self._is_draining = False
        self.up = False
        self.reason = ""  # why it is not up
        self._dial()

    # -- requests ------------------------------------------------------------------------------

    def ask(self, call: int, request: Any) -> None:
        """Send a request. During the first connection attempt it is queued; during an outage it is
        dropped."""
        if self._connection is not None:
            self._unanswered += 1
            self._connection.send(Frame(messages.StoreRequest(call, request)))
        elif not self.reason:
            self._unsent.append(messages.StoreRequest(call, request))

    def announce(self, seat: messages.RankEndpoint) -> None:
        """Publish a rank's endpoint, now and whenever the store has lost it."""
        self._news.announce(seat)

    def _send(self, seat: messages.RankEndpoint) -> None:
        if self._connection is not None:
            self._connection.send(Frame(messages.Announce(seat)))

    def publish(self, report: Report) -> None:
        """Publish a status report; it is dropped while the store is unavailable."""
        if self._connection is not None:
            self._connection.send(Frame(messages.Publish(report)))

    # -- the connection ------------------------------------------------------------------------

    def _dial(self) -> None:
        if not self._closed:
            Dial(
                self._loop, self._endpoint, self._token, self._who, decode_answers, self._met, self._lost,
                self._source,
            )  # fmt: skip

    def _met(self, connection: Connection, who: PeerIdentity) -> Handlers | None:
        if self._closed:
            connection.close()
            return None
        if self._job_id not in ("", who.lane):
            connection.close()
            self._lost("another launcher serves it now")
            return None
        connection.lose_after(SILENT_S)
        self._connection, self._rest = connection, FIRST_REST_S
        self.up, self.reason = True, ""
        connection.send(Frame(messages.Subscribe(self._callbacks.change is not None, self._of)))
        self._news.announce_again()
        self._unanswered = len(self._unsent)
        for ask in self._unsent:
            connection.send(Frame(ask))
        self._unsent.clear()
        return Handlers(self._heard, self._lost)

    def _lost(self, reason: str) -> None:
        self._connection, self.up, self.reason = None, False, reason
        self._unsent.clear()
        self._loop.after(self._rest, self._dial)
        self._rest = min(LAST_REST_S, 2 * self._rest)

    def drain(self, seconds: float) -> None:
        """Wait for the store's answers. To have sent the requests is not enough: a close with unread data
        resets the connection, and the store then drops what it has not read.

        The caller may be a callback, so what comes meanwhile is delivered after it has returned.
        """
        connection, deadline_s = self._connection, self._loop.now() + seconds
        if connection is None:
            return
        self._is_draining = True
        try:
            connection.exchange()
            while connection.open and (self._unanswered or connection.queued):
                if self._loop.now() >= deadline_s:
                    break
                time.sleep(_POLL_S)
                connection.exchange()
        finally:
            self._is_draining = False
        self._loop.soon(self._deliver)

    def close(self) -> None:
        self._closed = True
        if self._connection is not None:
            self._connection.close()

    # -- incoming messages ---------------------------------------------------------------------

    def _heard(self, message: _Incoming, payload: object) -> None:
        if isinstance(message, messages.StoreReply):
            self._unanswered -= 1
        self._received.append(message)
        self._deliver()

    def _deliver(self) -> None:
        while self._received and not (self._is_draining or self._closed):
            message = self._received.popleft()
            if isinstance(message, messages.StoreReply):
                self._callbacks.answer(message.call, message.answer)
            else:
                self._news.tell(message)

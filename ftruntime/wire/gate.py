"""A proxy that restricts a server without authentication, such as torch's TCPStore, to one job's processes.

Clients need no changes, but must send first. The proxy (*gate*) admits a connection that was opened by its
own process, or by a *sponsor*: a process on any host that has authenticated with the job's token. Descendants
of either can be admitted too.

Sponsors connect to the same port, and are asked whether they own each connection from their address. So
clients behind NAT or another proxy are rejected; ``FTHSDP_OPEN_TCPSTORE=1`` admits all clients.
"""

import contextlib
import itertools
import os
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import msgspec

from .connection import Connection
from .descriptors import SocketAddress, internet_sockets, owns_connection
from .ends import UNPROVED, Dial, Endpoint, Listener
from .fork import closed_in_children
from .frames import Frame, decoder
from .handshake import PATIENCE_S, Handlers, PeerIdentity
from .loop import READ, Loop, Timer
from .splice import Splice

OPEN_VARIABLE: Final = "FTHSDP_OPEN_TCPSTORE"
SPONSOR_BYTE: Final = b"\xff"  # a TCPStore client begins with 0
REDIAL_S: Final = 0.5
_IDENTITY: Final = PeerIdentity("gate", "")


class OwnerQuery(msgspec.Struct, frozen=True, array_like=True, tag=True):
    number: int
    source: SocketAddress


class OwnerReply(msgspec.Struct, frozen=True, array_like=True, tag=True):
    number: int
    owned: bool


@dataclass
class _Candidate:
    """A connection that awaits admission. The processes in ``asked`` have yet to say if they opened it."""

    sock: socket.socket
    source: SocketAddress
    timer: Timer
    asked: set[Connection] = field(default_factory=set)


class Gate(Listener):
    """Lets only the job's processes through to a server. It listens ``at``, on its own thread. Raises
    OSError.

    connect:  makes a socket that is connecting to the server; may raise OSError
    refused:  called with the address of each client that is turned away
    """

    def __init__(
        self,
        at: Endpoint,
        token: bytes,
        descendants: bool,
        connect: Callable[[], socket.socket],
        refused: Callable[[str], object],
    ) -> None:
        super().__init__(
            Loop(), at.host, at.port, token, lambda: _IDENTITY, decoder(OwnerReply), self._joined
        )
        self._descendants, self._connect, self._refused = descendants, connect, refused
        self._open = os.environ.get(OPEN_VARIABLE) == "1"
        self._numbers = itertools.count()
        self._candidates: dict[int, _Candidate] = {}  # the oldest first
        self._sponsors: dict[Connection, str] = {}
        self._splices: dict[Splice, tuple[SocketAddress, socket.socket]] = {}  # source, socket to the server
        self._thread = threading.Thread(target=self._loop.run, name="ft-gate", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def connect_directly(self) -> None:
        """Make this process's own clients, which must be idle, bypass the proxy and talk to the server. A
        call that holds the GIL, such as torch's ``list_keys``, would otherwise deadlock with the proxy."""
        done = threading.Event()
        self._loop.call(self._hand_over)
        self._loop.call(done.set)
        done.wait(PATIENCE_S)

    def _hand_over(self) -> None:
        gate = (self.endpoint.host, self.endpoint.port)
        own = {found.local: found.descriptor for found in internet_sockets() if found.remote == gate}
        for splice, (source, upstream) in list(self._splices.items()):
            if source in own:
                upstream.setblocking(True)
                os.dup2(upstream.fileno(), own[source], inheritable=False)
                splice.close()

    def close(self) -> None:
        """End all connections, and wait for the gate's thread. Any thread may call it."""
        self._loop.call(self._shut_down)
        _join(self._thread)

    def _shut_down(self) -> None:
        super().close()
        for number in list(self._candidates):
            self._drop(number)
        for splice in list(self._splices):
            splice.close()
        for connection in (*self._sponsors, *self._unproved):
            connection.close()
        self._loop.stop()

    def _accepted(self, sock: socket.socket, source: SocketAddress) -> None:
        """Wait for a new connection's first byte. If too many connections await admission, drop one,
        preferably one that has sent nothing; torch's client then retries."""
        if len(self._candidates) >= UNPROVED:
            self._drop(min(self._candidates, key=lambda number: bool(self._candidates[number].asked)))
        number = next(self._numbers)
        closed_in_children(sock).setblocking(False)
        timer = self._loop.after(PATIENCE_S, partial(self._drop, number))
        self._candidates[number] = _Candidate(sock, source, timer)
        self._loop.watch(sock, READ, partial(self._first_byte, number))

    def _first_byte(self, number: int, mask: int) -> None:
        candidate = self._candidates[number]
        self._loop.forget(candidate.sock)
        try:
            first = candidate.sock.recv(1, socket.MSG_PEEK)
            if not first:
                self._drop(number)
            elif first == SPONSOR_BYTE:
                candidate.sock.recv(1)
                super()._accepted(self._take(number), candidate.source)
            elif self._open or self._is_own(candidate.source):
                self._let_through(number)
            else:
                self._ask(number, candidate)
        except OSError:
            self._drop(number)

    def _is_own(self, source: SocketAddress) -> bool:
        local = source[0] in (self.endpoint.host, "127.0.0.1")
        return local and owns_connection(source, self.endpoint.port, self._descendants)

    def _ask(self, number: int, candidate: _Candidate) -> None:
        candidate.asked = {sponsor for sponsor, host in self._sponsors.items() if host == candidate.source[0]}
        for sponsor in candidate.asked:
            sponsor.send(Frame(OwnerQuery(number, candidate.source)))
        self._refuse_if_unclaimed(number)

    def _joined(self, sponsor: Connection, who: PeerIdentity) -> Handlers:
        with contextlib.suppress(OSError):  # reset already
            self._sponsors[sponsor] = sponsor.sock.getpeername()[0]
        return Handlers(partial(self._replied, sponsor), lambda reason: self._sponsors.pop(sponsor, None))

    def _replied(self, sponsor: Connection, reply: OwnerReply, payload: object) -> None:
        if reply.number not in self._candidates:
            return
        if reply.owned:
            self._let_through(reply.number)
        else:
            self._candidates[reply.number].asked.discard(sponsor)
            self._refuse_if_unclaimed(reply.number)

    def _refuse_if_unclaimed(self, number: int) -> None:
        if not self._candidates[number].asked:
            self._refused(self._candidates[number].source[0])
            self._drop(number)

    def _let_through(self, number: int) -> None:
        source, sock = self._candidates[number].source, self._take(number)
        try:
            upstream = self._connect()
            self._splices[Splice(self._loop, sock, upstream, self._splices.pop)] = source, upstream
        except OSError:
            sock.close()

    def _take(self, number: int) -> socket.socket:
        candidate = self._candidates.pop(number)
        candidate.timer.cancel()
        self._loop.forget(candidate.sock)
        return candidate.sock

    def _drop(self, number: int) -> None:
        if number in self._candidates:
            self._take(number).close()


class Sponsor:
    """Authenticates to the access-control proxy ``at`` with the job's token, and confirms to it which
    connections this process has opened, so that they are admitted. It runs on its own thread.

    redial:  try again after a failure, until ``close``
    """

    def __init__(self, at: Endpoint, token: bytes, *, descendants: bool, redial: bool) -> None:
        self._at, self._token, self._descendants, self._redial = at, token, descendants, redial
        self._loop, self._tried = Loop(), threading.Event()
        self._connection: Connection | None = None
        self.failure = "no answer"  # "" while it is connected
        self._loop.call(self._dial)
        self._thread = threading.Thread(target=self._loop.run, name="ft-sponsor", daemon=True)
        self._thread.start()

    def wait(self, seconds: float) -> None:
        """Wait for the first attempt to connect to the gate. Raises OSError unless it has succeeded."""
        self._tried.wait(seconds)
        if self.failure:
            raise OSError(self.failure)

    def close(self) -> None:
        self._loop.call(self._shut_down)
        _join(self._thread)

    def _shut_down(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._loop.stop()

    def _dial(self) -> None:
        Dial(
            self._loop, self._at, self._token, _IDENTITY, decoder(OwnerQuery), self._connected, self._lost,
            preamble=SPONSOR_BYTE,
        )  # fmt: skip

    def _connected(self, connection: Connection, who: PeerIdentity) -> Handlers:
        self._connection, self.failure = connection, ""
        self._tried.set()
        return Handlers(partial(self._asked, connection), self._lost)

    def _lost(self, reason: str) -> None:
        self._connection, self.failure = None, reason
        self._tried.set()
        if self._redial:
            self._loop.after(REDIAL_S, self._dial)
        else:
            self._loop.stop()

    def _asked(self, connection: Connection, query: OwnerQuery, payload: object) -> None:
        with contextlib.suppress(OSError):  # out of descriptors: the client tries again
            owned = owns_connection(query.source, self._at.port, self._descendants)
            connection.send(Frame(OwnerReply(query.number, owned)))


def _join(thread: threading.Thread) -> None:
    if thread.is_alive() and thread is not threading.current_thread():
        thread.join(PATIENCE_S)

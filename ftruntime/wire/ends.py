"""Listening for and dialling authenticated connections."""

import contextlib
import errno
import math
import os
import socket
from collections.abc import Callable
from typing import Final

import msgspec

from .connection import Connection, Decode, unheard
from .fork import closed_in_children
from .handshake import Failed, Handshake, Met, PeerIdentity, decode_handshake, reworded
from .loop import READ, WRITE, Loop, Timer
from .names import is_numeric, look_up

BACKLOG: Final = 2048
UNPROVED: Final = 256  # unauthenticated connections at a time
TAKEN: Final = 32  # connections accepted before established ones get their turn
FULL: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
REST_S: Final = 0.5  # before the next accept, after running out of descriptors
BUSY_S: Final = 0.01  # before the next accept, while the owner has no room
DIAL_S: Final = 5.0


class Endpoint(msgspec.Struct, frozen=True, array_like=True):
    """A listening endpoint: an IPv4 or IPv6 address or a name, and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


class Listener:
    """Accepts connections at ``host`` and passes authenticated ones to ``met``.

    Port 0 takes a free one, which ``endpoint`` shows. ``who`` returns this end's identity, which may change.
    ``room`` returns how many more connections the owner can take; the others wait in the kernel's backlog.
    Raises OSError if the address cannot be bound.
    """

    def __init__(
        self,
        loop: Loop,
        host: str,
        port: int,
        token: bytes,
        who: Callable[[], PeerIdentity],
        decode: Decode,
        met: Met,
    ) -> None:
        self._loop, self._token, self._who, self._decode, self._met = loop, token, who, decode, met
        self._unproved: dict[Connection, Handshake] = {}  # the oldest first
        self.room: Callable[[], float] = lambda: math.inf
        self._sock = closed_in_children(socket.socket(family(host), socket.SOCK_STREAM))
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._sock.setblocking(False)
        self._sock.bind((host, port))
        self._sock.listen(BACKLOG)
        self.endpoint = Endpoint(host, self._sock.getsockname()[1])
        loop.watch(self._sock, READ, self._accept)

    def _accept(self, mask: int) -> None:
        for _ in range(TAKEN):
            if len(self._unproved) >= self.room():
                return self._rest(BUSY_S)
            try:
                sock, source = self._sock.accept()
            except OSError as error:
                if error.errno in FULL:
                    self._rest(REST_S)
                return  # none is pending, or it was closed already
            self._accepted(sock, source[:2])

    def _accepted(self, sock: socket.socket, source: tuple[str, int]) -> None:
        self._admit(Connection(self._loop, sock, decode_handshake))

    def _rest(self, seconds: float) -> None:
        """Stop accepting connections for a while, because the process is out of file descriptors. Otherwise
        the pending connections would make the loop spin."""
        self._loop.forget(self._sock)
        self._loop.after(seconds, self._go_on)

    def _go_on(self) -> None:
        if self._sock.fileno() >= 0:
            self._loop.watch(self._sock, READ, self._accept)

    def _admit(self, connection: Connection) -> None:
        """Start authenticating a new connection. If too many handshakes are pending, drop the oldest, which
        is probably a stranger's: the job's own processes finish within a round trip (!)."""
        if len(self._unproved) >= UNPROVED:
            next(iter(self._unproved.values())).give_up()
        handshake = Handshake(
            connection, self._token, self._who(), self._decode, self._proved,
            lambda reason: self._unproved.pop(connection),
        )  # fmt: skip
        self._unproved[connection] = handshake
        handshake.accept()

    def _proved(self, connection: Connection, who: PeerIdentity) -> object:
        del self._unproved[connection]
        return self._met(connection, who)

    def close(self) -> None:
        self._loop.forget(self._sock)
        self._sock.close()

    def drop_unproved(self) -> None:
        """Close the connections whose handshakes are not over, for an owner whose loop is about to stop."""
        for handshake in list(self._unproved.values()):
            handshake.give_up()


class Dial:
    """One attempt to reach ``endpoint``: ``met`` gets the connection, or ``failed`` the reason.

    A name is looked up now, and each of its addresses is tried until a handshake succeeds.
    source: the local address to dial from, which chooses the interface; "" lets the system choose
    preamble: sent before the handshake, where a port serves two protocols
    """

    def __init__(
        self,
        loop: Loop,
        endpoint: Endpoint,
        token: bytes,
        who: PeerIdentity,
        decode: Decode,
        met: Met,
        failed: Failed,
        source: str = "",
        preamble: bytes = b"",
    ) -> None:
        self._loop, self._token, self._who, self._decode = loop, token, who, decode
        self._met, self._failed, self._source = met, failed, source
        self._port, self._preamble = endpoint.port, preamble
        self._sock: socket.socket | None = None
        self._left: list[str] = []  # addresses that were not tried yet
        self._share = DIAL_S  # for each of them
        self._reasons: list[str] = []
        self._timer = Timer(0.0, unheard)
        if is_numeric(endpoint.host):
            self._found([endpoint.host], "")
        else:
            self._timer = loop.after(DIAL_S, lambda: self._found([], f"no address within {DIAL_S:g} s"))
            look_up(loop, endpoint.host, endpoint.port, self._found)

    def _found(self, found: list[str], reason: str) -> None:
        if self._left or self._reasons:
            return  # the look-up took too long
        if not found:
            self._fail(reason)
            return
        self._left, self._share = found, DIAL_S * self._loop.patience / len(found)
        self._try()

    def hurry(self) -> None:
        """Connect anew if the host has not answered yet, since TCP would ask it again only after seconds."""
        if self._sock is not None:
            self._close_socket()
            self._try()

    def _close_socket(self) -> None:
        if self._sock is not None:
            self._loop.forget(self._sock)
            with contextlib.suppress(OSError):
                self._sock.close()
            self._sock = None

    def _try(self) -> None:
        self._timer.cancel()
        self._timer = self._loop.after(self._share, self._late)
        host = self._left[0]
        try:
            self._sock = closed_in_children(socket.socket(family(host), socket.SOCK_STREAM))
            self._sock.setblocking(False)
            if self._source and family(self._source) == family(host):
                # Otherwise each connection takes a port for itself, and a host has only about 28,000.
                with contextlib.suppress(OSError):  # some sandboxes lack the option
                    self._sock.setsockopt(socket.IPPROTO_IP, socket.IP_BIND_ADDRESS_NO_PORT, 1)
                self._sock.bind((self._source, 0))
            status = self._sock.connect_ex((host, self._port))
        except OSError as error:
            status = error.errno or errno.EINVAL
        if self._sock is not None and status in (0, errno.EINPROGRESS):
            self._loop.watch(self._sock, WRITE, self._connected)
        else:
            self._timer.cancel()
            self._close_socket()
            self._loop.soon(lambda: self._fail(os.strerror(status)))

    def _connected(self, mask: int) -> None:
        assert self._sock is not None
        status = self._sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if status:
            return self._fail(os.strerror(status).lower())
        self._timer.cancel()
        if self._preamble:
            with contextlib.suppress(OSError):  # the handshake reports it
                self._sock.send(self._preamble)
        connection, self._sock = Connection(self._loop, self._sock, decode_handshake), None
        Handshake(connection, self._token, self._who, self._decode, self._met, self._fail).dial()

    def _late(self) -> None:
        self._fail(f"no connection within {self._share:g} s")

    def _fail(self, reason: str) -> None:
        """Try the next address after one has failed. After the last, report each different reason once."""
        self._timer.cancel()
        self._close_socket()
        if reason not in self._reasons:
            self._reasons.append(reason)
        self._left = self._left[1:]
        if self._left:
            self._try()
        else:
            self._failed(reworded("; ".join(self._reasons), *self._reasons))

"""A TCP relay between clients and their store, with which tests drop replies and cut connections."""

import contextlib
import socket
import threading

from ftruntime.wire import Endpoint

PART = 1 << 16


class Relay:
    """Forwards bytes between clients of ``endpoint`` and the store at ``to``.

    After ``mute``, requests still reach the store but replies are dropped.
    """

    def __init__(self, to: Endpoint) -> None:
        self._to, self._muted, self._after = to, 0, 0
        self._pairs: list[tuple[socket.socket, socket.socket]] = []
        self._lock = threading.Lock()
        self._server = socket.create_server(("127.0.0.1", 0))
        self.endpoint = Endpoint("127.0.0.1", self._server.getsockname()[1])
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            try:
                near, _ = self._server.accept()
            except OSError:
                return  # closed
            try:
                far = socket.create_connection((self._to.host, self._to.port), timeout=5.0)
            except OSError:
                near.close()  # as if the store itself had refused
                continue
            self._join(near, far)

    def _join(self, near: socket.socket, far: socket.socket) -> None:
        for end in (near, far):
            end.settimeout(None)
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with self._lock:
            self._pairs.append((near, far))
        threading.Thread(target=self._pass, args=(near, far, False), daemon=True).start()
        threading.Thread(target=self._pass, args=(far, near, True), daemon=True).start()

    def _pass(self, source: socket.socket, to: socket.socket, answers: bool) -> None:
        muted = passed = 0  # number of the current mute, and parts received since it began
        with contextlib.suppress(OSError):
            while part := source.recv(PART):
                if answers and muted != self._muted:
                    muted, passed = self._muted, 0
                if not (answers and muted > 0 and passed >= self._after):
                    to.sendall(part)
                passed += 1
        _end(source, to)

    def mute(self, after: int = 0) -> None:
        """Drop replies from now on, except for the next ``after`` socket reads on each connection."""
        self._after = after
        self._muted = abs(self._muted) + 1

    def cut(self) -> None:
        """Break all open connections. New connections are accepted, and ``mute`` stays in effect."""
        with self._lock:
            self._cut()

    def renew(self) -> None:
        """Break every connection and stop dropping replies. A reply that is still on its way is lost too."""
        with self._lock:
            self._cut()
            self._muted = -abs(self._muted)

    def _cut(self) -> None:
        pairs, self._pairs = self._pairs, []
        for near, far in pairs:
            _end(near, far)

    def close(self) -> None:
        _end(self._server)  # without a shutdown, accept() would keep it open
        self.cut()


def _end(*socks: socket.socket) -> None:
    for sock in socks:
        with contextlib.suppress(OSError):
            sock.shutdown(socket.SHUT_RDWR)
        sock.close()

"""Copies bytes between two sockets in both directions, on a loop."""

import socket
from collections.abc import Callable
from functools import partial
from typing import Final

from .connection import tune
from .loop import READ, WRITE, Loop

BLOCK: Final = 64 << 10


class Splice:
    """Copies bytes both ways between two sockets, one block at a time. When either ends, it closes both."""

    def __init__(
        self, loop: Loop, one: socket.socket, other: socket.socket, closed: Callable[[Splice], object]
    ) -> None:
        self._loop, self._closed = loop, closed
        self._opposite = {one: other, other: one}
        self._unsent = {one: b"", other: b""}  # by destination
        tune(one)
        tune(other)
        self._watch()

    def _watch(self) -> None:
        for sock, opposite in self._opposite.items():
            mask = (0 if self._unsent[opposite] else READ) | (WRITE if self._unsent[sock] else 0)
            if mask:
                self._loop.watch(sock, mask, partial(self._ready, sock))
            else:
                self._loop.forget(sock)

    def _ready(self, sock: socket.socket, mask: int) -> None:
        try:
            if mask & WRITE:
                self._send(sock, self._unsent[sock])
            elif data := sock.recv(BLOCK):
                self._send(self._opposite[sock], data)
            else:
                self.close()
        except BlockingIOError:
            pass
        except OSError:
            self.close()

    def _send(self, sock: socket.socket, data: bytes) -> None:
        try:
            rest = data[sock.send(data) :]
        except BlockingIOError:
            rest = data
        before, self._unsent[sock] = self._unsent[sock], rest
        if bool(before) != bool(rest):
            self._watch()

    def close(self) -> None:
        for sock in self._opposite:
            self._loop.forget(sock)
            sock.close()
        self._closed(self)

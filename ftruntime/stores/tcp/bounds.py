"""Bounds for torch's client of a TCPStore, which waits for an answer as long as the connection is there (!).

Its host may stand still, or be cut off. ``set_timeout`` changes nothing about that: it is how long the host
is to wait for a key, and even then its word is awaited. So the connections themselves are bounded.
"""

from __future__ import annotations

import ctypes
import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from ftruntime.wire.descriptors import internet_sockets

AGAIN_S: Final = 0.1  # torch may have connected once more
_c: Final = ctypes.CDLL(None)


@contextmanager
def bounded(port: int, connecting: float, calls: float) -> Iterator[None]:
    """For connections to ``port`` that are made meanwhile, in seconds. They are cut if that takes longer than
    ``connecting``; later each answer has to come within ``calls``. What waits for one raises RuntimeError."""
    before, made = _connections(port), threading.Event()

    def cut() -> None:
        wait = connecting
        while not made.wait(wait):
            wait = AGAIN_S
            for number in _connections(port) - before:
                _c.shutdown(number, socket.SHUT_RDWR)

    threading.Thread(target=cut, name="store-bound", daemon=True).start()
    try:
        yield
    finally:
        made.set()
    limit = struct.pack("@ll", int(calls), int(calls % 1 * 1e6))  # a timeval
    for number in _connections(port) - before:
        for way in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            _c.setsockopt(number, socket.SOL_SOCKET, way, limit, len(limit))


def _connections(port: int) -> set[int]:
    """Descriptors of this process's connections to ``port`` of whatever host."""
    return {s.descriptor for s in internet_sockets() if s.remote and s.remote[1] == port}

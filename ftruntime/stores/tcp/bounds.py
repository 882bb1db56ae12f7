"""Adds socket timeouts to torch's TCPStore client.

Without them, the client waits for ever if the server hangs or is cut off. ``set_timeout`` does not help: it
limits the wait for a key, but the client still waits for the server's reply as long as the connection is open
(!).
"""

import ctypes
import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from ftruntime.system.threads import RankThread
from ftruntime.wire.descriptors import internet_sockets

AGAIN_S: Final = 0.1  # torch may have connected once more
_c: Final = ctypes.CDLL(None)


@contextmanager
def bounded(port: int, connecting: float, calls: float) -> Iterator[None]:
    """Put timeouts on the connections to ``port`` that are opened inside the ``with`` block.

    If the block takes more than ``connecting`` seconds, those connections are shut down. After the block,
    each reply must come within ``calls`` seconds. A call that times out raises RuntimeError.
    """
    before, made = _connections(port), threading.Event()

    def cut() -> None:
        wait = connecting
        while not made.wait(wait):
            wait = AGAIN_S
            for number in _connections(port) - before:
                _c.shutdown(number, socket.SHUT_RDWR)

    RankThread(target=cut, name="ft-store-bound", daemon=True).start()
    try:
        yield
    finally:
        made.set()
    limit = struct.pack("@ll", int(calls), int(calls % 1 * 1e6))  # a timeval
    for number in _connections(port) - before:
        for way in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            _c.setsockopt(number, socket.SOL_SOCKET, way, limit, len(limit))


def _connections(port: int) -> set[int]:
    """Return the descriptors of this process's connections to ``port`` on any host."""
    return {s.descriptor for s in internet_sockets() if s.remote and s.remote[1] == port}

"""Lets thousands of placeholder ranks share a host, where a real job has eight ranks."""

import errno
import random
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from ftruntime.wire import Dial, Endpoint, Listener, Loop, PeerIdentity
from ftruntime.wire.connection import Decode
from ftruntime.wire.ends import UNPROVED
from ftruntime.wire.handshake import Failed, Met

EPHEMERAL_PORTS: Final = Path("/proc/sys/net/ipv4/ip_local_port_range")
PORTS: Final = range(10_000, 65_536)  # most services lie below
LAUNCHERS_PORTS: Final = range(29_400, 29_700)  # the defaults of torchrun and fthsdp


class SparePorts:
    """Makes listeners at ports that the kernel does not give to outgoing connections.

    The kernel has about 28,000 ports for those, and skips each one at which something listens. A rank needs
    one to listen and one to dial the store, so they would serve only half as many ranks.
    """

    def __init__(self) -> None:
        low, high = map(int, EPHEMERAL_PORTS.read_text().split())
        self._ports = [port for port in PORTS if not (low <= port <= high or port in LAUNCHERS_PORTS)]
        random.Random().shuffle(self._ports)  # the host's other processes take from the same ports

    def listener(self, loop: Loop, host: str, port: int, *more: Any) -> Listener:
        """Return a ``Listener`` at a spare port, or at ``port`` if none is left."""
        while self._ports:
            try:
                return Listener(loop, host, self._ports.pop(), *more)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
        return Listener(loop, host, port, *more)


class DialQueue:
    """Lets the ranks of one of a job's ``processes`` dial the store a few at a time.

    The store drops the oldest of more than ``UNPROVED`` handshakes. A real rank answers at once, but a
    placeholder rank waits for all others of its process. Most would be dropped and dial again, wave after
    wave.
    """

    def __init__(self, processes: int) -> None:
        self._room = max(1, UNPROVED // 2 // processes)
        self._waiting = deque[Callable[[], object]]()
        self._loop: Loop | None = None

    def dial(
        self, loop: Loop, at: Endpoint, token: bytes, who: PeerIdentity, decode: Decode, met: Met,
        fail: Failed, source: str,
    ) -> None:  # fmt: skip
        """Do what ``Dial`` does, as soon as there is room."""
        self._loop = self._loop or loop
        if loop is not self._loop:  # a rank sends its last request on a loop of its own
            Dial(loop, at, token, who, decode, met, fail, source)
            return
        ends = partial(self._ended, met), partial(self._ended, fail)
        self._waiting.append(lambda: Dial(loop, at, token, who, decode, *ends, source))
        self._dial_next()

    def _ended(self, callback: Callable[..., object], *result: object) -> object:
        self._room += 1
        self._dial_next()
        return callback(*result)

    def _dial_next(self) -> None:
        if self._room and self._waiting:
            self._room -= 1
            self._waiting.popleft()()

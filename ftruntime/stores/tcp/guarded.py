"""A TCPStore that only the processes of one job can use: torch's server behind a ``Gate``.

The server itself listens on loopback. If the kernel supports TCP signatures (RFC 2385), they keep the
machine's other users from connecting to it. The signing key never leaves this process.
"""

import contextlib
import itertools
import secrets
import socket
import struct
from collections.abc import Callable
from typing import Any, Final

from ftruntime.observe import say
from ftruntime.wire import Endpoint, closed_in_children
from ftruntime.wire.gate import OPEN_VARIABLE, Gate

from .serving import BACKLOG, serve_on

PRIVATE_NETWORK: Final = "127.254."
TCP_MD5SIG_EXT: Final = 32
# struct tcp_md5sig: family and address, flags (1: a prefix), prefix length, key length, key
_SIGNATURE: Final = struct.Struct("=H2x4s120xBBH4x80s")


class GuardedStore:
    """A TCPStore that accepts only the job's processes. It listens on the endpoint ``at`` immediately, but
    clients wait until ``serve`` is called. Raises OSError.

    token:        lets other processes vouch for their connections (``gate.Sponsor``); empty if none may
    descendants:  whether the descendants of this process are admitted
    admitted:     called on the gate's thread for each client
    """

    def __init__(
        self,
        at: Endpoint,
        token: bytes = b"",
        *,
        descendants: bool,
        admitted: Callable[[], object] = lambda: None,
    ) -> None:
        self._key, self._admitted, self._warned = secrets.token_bytes(32), admitted, False
        self._sources = itertools.cycle(range(1, 255))  # one address has too few ports for a large replica
        self._store: Any = None
        self._gate = Gate(at, token or self._key, descendants, self._connect, self._refused)
        self.endpoint = self._gate.endpoint
        # Torch insists that its server has the port which its own client dials.
        host = f"{PRIVATE_NETWORK}{secrets.randbelow(256)}.{secrets.randbelow(256)}"
        self.private_address = (host, self.endpoint.port)
        self._socket = self._signed_socket()
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._socket.bind(self.private_address)
        self._socket.listen(BACKLOG)
        self._gate.start()

    def serve(self, seconds: float = 300.0) -> Any:
        """Import torch, start the TCPStore, and return a client with timeout ``seconds``. Raises OSError."""
        self._store = serve_on(self._socket, seconds, self.endpoint.host)
        self._gate.connect_directly()
        return self._store

    def close(self) -> None:
        self._gate.close()
        self._socket.close()
        self._store = None

    def _signed_socket(self) -> socket.socket:
        sock = closed_in_children(socket.socket())
        option = _SIGNATURE.pack(socket.AF_INET, bytes([127, 0, 0, 0]), 1, 8, len(self._key), self._key)
        with contextlib.suppress(OSError):  # sandboxes and kernels in FIPS mode lack it
            sock.setsockopt(socket.IPPROTO_TCP, TCP_MD5SIG_EXT, option)
        return sock

    def _connect(self) -> socket.socket:
        self._admitted()
        sock = self._signed_socket()
        sock.setblocking(False)
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_BIND_ADDRESS_NO_PORT, 1)
            sock.bind((f"127.0.0.{next(self._sources)}", 0))
        sock.connect_ex(self.private_address)
        return sock

    def _refused(self, host: str) -> None:
        if not self._warned:
            self._warned = True
            say(
                f"the TCPStore at {self.endpoint} refused a process at {host} that is not of this job; "
                f"if it is, behind NAT or a proxy, set {OPEN_VARIABLE}=1"
            )

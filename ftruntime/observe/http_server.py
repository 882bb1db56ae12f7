"""An HTTP server on which idle connections cannot use up the threads and descriptors of its process."""

import contextlib
import socket
import sys
import threading
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any, Final

from ftruntime.system.threads import RankThread
from ftruntime.wire import closed_in_children
from ftruntime.wire.ends import family

MOST_PENDING: Final = 16  # connections that were not admitted; the oldest makes room for a new one
IDLE_S: Final = 5.0


class BoundedServer(ThreadingTCPServer):
    """Serves HTTP on background threads, and limits the number of pending connections. Raises OSError."""

    daemon_threads = allow_reuse_address = True
    request_queue_size = 128

    def __init__(self, host: str, port: int, handler: type[BaseHTTPRequestHandler]) -> None:
        self.address_family = family(host)
        self._pending: list[socket.socket] = []
        self._changed = threading.Condition()
        super().__init__((host, port), handler)
        closed_in_children(self.socket)

    def start(self) -> None:
        RankThread(target=self.serve_forever, name="ft-http", daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()

    def admit(self, connection: socket.socket) -> None:
        """Protect ``connection`` from eviction by newer ones. The caller must limit how many it protects."""
        with self._changed:
            if connection in self._pending:
                self._pending.remove(connection)
                self._changed.notify()

    def process_request(self, request: Any, client_address: Any) -> None:
        """Accept a connection. If too many are pending, first evict the oldest and wait until it closes."""
        closed_in_children(request).settimeout(IDLE_S)
        with self._changed:
            if len(self._pending) >= MOST_PENDING:
                with contextlib.suppress(OSError):
                    self._pending[0].shutdown(socket.SHUT_RDWR)
                self._changed.wait_for(lambda: len(self._pending) < MOST_PENDING, IDLE_S)
            self._pending.append(request)
        super().process_request(request, client_address)

    def shutdown_request(self, request: Any) -> None:
        with self._changed:
            super().shutdown_request(request)
            self.admit(request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Print an error, unless a client hung up or sent a bad URL: that would fill the job's output."""
        if not isinstance(sys.exc_info()[1], OSError | ValueError):
            super().handle_error(request, client_address)

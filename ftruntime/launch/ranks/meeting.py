"""Serves the TCPStore through which the ranks of a replica form their process groups, as torchrun's agent
does.

Otherwise rank 0 would serve one to anybody, on every interface. Torch is imported when a rank connects.
"""

import threading

from ftruntime.observe import say
from ftruntime.stores.tcp.guarded import GuardedStore
from ftruntime.wire import Endpoint, Loop


class MeetingPoint:
    """Serves the TCPStore for one life of one replica, at ``port`` or a free one. Raises OSError.

    Only descendants of this process, or of a node agent that authenticates with ``token``, may connect.
    """

    def __init__(self, loop: Loop, address: str, token: bytes = b"", port: int = 0) -> None:
        self._may_start = True
        self._store = GuardedStore(
            Endpoint(address, port), token, descendants=True, admitted=lambda: loop.call(self._start)
        )
        self.endpoint = self._store.endpoint
        self._closed = False

    def _start(self) -> None:
        """Start serving on a thread. Importing torch takes seconds, so it must not run on the loop."""
        if self._may_start:
            self._may_start = False
            threading.Thread(target=self._serve, name="meeting", daemon=True).start()

    def _serve(self) -> None:
        try:
            self._store.serve()
        except (ImportError, OSError) as error:
            if not self._closed:
                say(f"the ranks of a replica cannot meet: {error}")

    def close(self) -> None:
        self._may_start = False
        self._closed = True
        self._store.close()

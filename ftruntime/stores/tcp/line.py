"""One connection to a TCPStore. Errors become StoreUnavailable, and the job's token signs all values."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Final

from ftruntime.stores.seal import Seal
from ftruntime.stores.seam import StoreUnavailable
from ftruntime.wire import Endpoint
from ftruntime.wire.fork import disconnect_port_in_children

from .bounds import bounded

CALL_S: Final = 5.0
DIAL_S: Final = 15.0  # torch resolves names, which may take 5 s without a name server


def dial(host: str, port: int, seconds: float) -> Any:
    """Connect to a TCPStore, with a reply timeout of ``seconds``. Raises OSError or RuntimeError, as later
    calls do. Discard the client after an error, because the reply may still arrive."""
    from torch.distributed import TCPStore  # imported late: no other store needs torch

    with socket.create_connection(
        (host, port), seconds
    ) as there:  # fail fast: TCPStore would retry and log at length
        host = there.getpeername()[0]  # of several addresses the one that answers
    disconnect_port_in_children(port)
    with bounded(port, DIAL_S, seconds):
        store = TCPStore(host, port, timeout=timedelta(seconds=DIAL_S), wait_for_workers=False)
    store.set_timeout(timedelta(seconds=seconds))
    return store


class Line:
    """A connection for one thread. Any failure raises StoreUnavailable, and the next call reconnects."""

    def __init__(self, endpoint: Endpoint, token: bytes, job: str) -> None:
        self._endpoint, self._seal, self._job = endpoint, Seal(token), job
        self._store: Any = None
        self._closed = False

    @contextmanager
    def _reaching(self) -> Iterator[Any]:
        if self._closed:
            raise StoreUnavailable("closed")
        try:
            store = self._store
            if store is None:
                store = self._store = dial(self._endpoint.host, self._endpoint.port, CALL_S)
            yield store
        except (OSError, RuntimeError) as error:
            self._store = None
            reason = str(error).partition("\n")[0]
            raise StoreUnavailable(f"TCPStore at {self._endpoint}: {reason}") from None

    def close(self) -> None:
        """Close the connection, from any thread. TCPStore disconnects once no call in progress holds it."""
        self._closed, self._store = True, None

    def key(self, name: str) -> str:
        return f"fthsdp/{self._job}/{name}"

    def get(self, name: str) -> tuple[bytes, bytes] | None:
        """Return the value of ``name`` as a pair: (stored bytes including the MAC, content without it).
        Returns None if it is unset. Raises Unsealed if the MAC is wrong."""
        key = self.key(name)
        with self._reaching() as store:
            value = bytes(store.get(key)) if store.check([key]) else None
        return None if value is None else (value, self._seal.open(key, value))

    def set(self, name: str, body: bytes) -> None:
        with self._reaching() as store:
            store.set(self.key(name), self._seal.close(self.key(name), body))

    def swap(self, name: str, before: bytes, body: bytes) -> bool:
        """Compare-and-set: write ``body`` to ``name`` if its stored bytes are still ``before``, where b""
        means unset. Returns whether ``name`` now holds ``body``."""
        after = self._seal.close(self.key(name), body)
        with self._reaching() as store:
            return bytes(store.compare_set(self.key(name), before, after)) == after

    def delete(self, name: str) -> None:
        with self._reaching() as store:
            store.delete_key(self.key(name))

    def count(self, name: str, more: int) -> int:
        """Add ``more`` to the counter ``name``, which starts at 0, and return its new value."""
        with self._reaching() as store:
            return int(store.add(self.key(name), more))

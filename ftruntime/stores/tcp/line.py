"""One connection to a TCPStore. What fails makes the store away, what is written is sealed."""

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
DIAL_S: Final = 15.0  # it looks names up, which may take 5 s where no name server answers


def dial(host: str, port: int, seconds: float) -> Any:
    """A client of the TCPStore there, which has to answer within ``seconds``. Raises OSError, RuntimeError,
    as calls do later; then another client is needed, for the answer may still come."""
    from torch.distributed import TCPStore  # late: nobody else needs torch for its store

    with socket.create_connection(
        (host, port), seconds
    ) as there:  # TCPStore would try, and complain, at length
        host = there.getpeername()[0]  # of several addresses the one that answers
    disconnect_port_in_children(port)
    with bounded(port, DIAL_S, seconds):
        store = TCPStore(host, port, timeout=timedelta(seconds=DIAL_S), wait_for_workers=False)
    store.set_timeout(timedelta(seconds=seconds))
    return store


class Line:
    """One connection to the TCPStore, for one thread. Whatever fails raises Away, and the next call dials."""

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
        """From any thread. TCPStore hangs up when nobody refers to it any more, as a call under way does."""
        self._closed, self._store = True, None

    def key(self, name: str) -> str:
        return f"fthsdp/{self._job}/{name}"

    def get(self, name: str) -> tuple[bytes, bytes] | None:
        """The value as it lies there, and what it says; None if there is none. Raises Unsealed."""
        key = self.key(name)
        with self._reaching() as store:
            value = bytes(store.get(key)) if store.check([key]) else None
        return None if value is None else (value, self._seal.open(key, value))

    def set(self, name: str, body: bytes) -> None:
        with self._reaching() as store:
            store.set(self.key(name), self._seal.close(self.key(name), body))

    def swap(self, name: str, before: bytes, body: bytes) -> bool:
        """Write ``body`` if the value is still ``before``; b"": if there is none."""
        after = self._seal.close(self.key(name), body)
        with self._reaching() as store:
            return bytes(store.compare_set(self.key(name), before, after)) == after

    def delete(self, name: str) -> None:
        with self._reaching() as store:
            store.delete_key(self.key(name))

    def count(self, name: str, more: int) -> int:
        """Add to a counter; one that is new begins with 0."""
        with self._reaching() as store:
            return int(store.add(self.key(name), more))

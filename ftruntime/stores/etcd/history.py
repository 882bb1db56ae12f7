"""Reads the past changes of a job's head, records and leases, as far as etcd has kept them."""

import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Any

from ftruntime.protocol import store as s
from ftruntime.stores.messages import Changed
from ftruntime.stores.seam import StoreUnavailable
from ftruntime.wire import Endpoint

from .book import Book
from .line import Line


def history(endpoints: Sequence[Endpoint], token: bytes, job: str) -> Iterator[tuple[float, s.Change]]:
    """Yield each change of a job in etcd from its beginning, with its time on this machine's monotonic clock.

    Records and leases get the time of the preceding head. Raises StoreUnavailable, also if the history was
    compacted.
    """
    line, book, when, seen = Line(endpoints, 0), Book(job, token), 0.0, 0
    first, end = book.keys.folder("register")
    last = max((kv.mod_revision for kv in line.range(first, end).kvs), default=0)
    while seen < last:
        for event in _events(line, first, end, seen + 1):
            seen = event.kv.mod_revision
            if event.kv.key == book.keys.head.encode():
                when = book.written(event.kv).time + time.monotonic() - time.time()
            message = book.news(event)
            if isinstance(message, Changed):
                yield when, message.change
            if seen >= last:
                break
    line.close()


def is_compacted(endpoints: Sequence[Endpoint]) -> bool:
    """Whether etcd has dropped its first revision, at which ``history`` begins. Raises StoreUnavailable."""
    with closing(Line(endpoints, 0)) as line:
        return line.was(b"/", 1) is None


def _events(line: Line, first: bytes, end: bytes, revision: int) -> Iterator[Any]:
    """Yield the events of one watch stream from ``revision`` on. Raises StoreUnavailable if it is
    compacted."""
    for response in line.watch(first, end, revision):
        if response.canceled:
            before = response.compact_revision
            raise StoreUnavailable(f"etcd at {line.at} has compacted all before revision {before}")
        yield from response.events

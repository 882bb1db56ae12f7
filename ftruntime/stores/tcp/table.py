"""Keeps a job's head, records and leases as one value in a TCPStore, changed as a whole by compare_set."""

from __future__ import annotations

import random
import secrets
import time
from collections.abc import Callable
from typing import Any, Final

import msgspec

from ftruntime.protocol.register import Register
from ftruntime.stores.messages import Changed, RankEndpoints
from ftruntime.stores.snapshot import Seats, Snapshot, snapshot

from .line import Line

KEPT: Final = 256  # changes kept; a watcher that is further behind gets the current state
REST_S: Final = 0.002  # at most, before a change is tried again


class StoredTable(msgspec.Struct, frozen=True, array_like=True):
    """The stored value: the number of changes so far, the author of the last one, and the content.

    author:  a nonce for each change, so that two clients writing equal content know which succeeded
    """

    number: int = 0
    author: str = ""
    content: Snapshot = Snapshot()


News = tuple[Changed | RankEndpoints, ...]
_encode = msgspec.msgpack.Encoder().encode
_state = msgspec.msgpack.Decoder(StoredTable).decode
_news = msgspec.msgpack.Decoder(News).decode


class Table:
    """Reads and changes the head, records and leases in a TCPStore, over one connection."""

    def __init__(self, line: Line) -> None:
        self._line = line

    def state(self) -> tuple[bytes, StoredTable]:
        found = self._line.get("state")
        return (b"", StoredTable()) if found is None else (found[0], _state(found[1]))

    def change(self, act: Callable[[Register, Seats], Any]) -> Any:
        """Apply ``act`` to the content and return its result. It is retried after a concurrent change."""
        while True:
            before, state = self.state()
            register, seats = state.content.restored()
            answer = act(register, seats)
            content = snapshot(register, seats)
            if content == state.content:
                return answer
            fresh = StoredTable(state.number + 1, secrets.token_hex(8), content)
            if self._line.swap("state", before, _encode(fresh)):
                self._tell(fresh.number, register, state.content, content)
                return answer
            time.sleep(random.uniform(0, REST_S))

    def _tell(self, number: int, register: Register, before: Snapshot, after: Snapshot) -> None:
        changes = tuple(Changed(change) for change in register.changes)
        seats = tuple(seat for seat in after.seats if seat not in before.seats)
        self._line.set(f"news/{number}", _encode((*changes, *([RankEndpoints(seats)] if seats else []))))
        if number > KEPT:
            self._line.delete(f"news/{number - KEPT}")

    def news(self, number: int) -> News | None:
        """Return the watch events of update ``number``, or None if they are not written yet or were
        deleted."""
        found = self._line.get(f"news/{number}")
        return None if found is None else _news(found[1])

"""Measures for how long the store does not answer while a commit is overdue.

A frozen store keeps its connections, and the heads alone do not show whether a step was long or has waited.
"""

from collections.abc import Callable
from typing import Final

from ftruntime.protocol import store as s
from ftruntime.wire import Loop

from .lost_time import LostTime

PROBE_S: Final = 0.5
ASK_AGAIN_S: Final = 2.0  # a request is dropped while the store is down
REST_SHARE: Final = 0.1  # of the time since the last commit, so that a long stall costs few requests


class StoreOutages:
    """Tells ``account`` of the outages. ``ask`` sends a request, and any answer must lead to ``heard``."""

    def __init__(self, loop: Loop, ask: Callable[[s.Request], object], account: LostTime) -> None:
        self._loop = loop
        self._ask = ask
        self._account = account
        self._silent_since_s: float | None = None
        self._next_s = 0.0
        loop.after(PROBE_S, self._probe)

    def _probe(self) -> None:
        self._loop.after(PROBE_S, self._probe)
        now = self._loop.now()
        if now >= self._next_s and self._account.is_overdue(now):
            if self._silent_since_s is None:
                self._silent_since_s = now
            self._next_s = now + max(ASK_AGAIN_S, REST_SHARE * (now - self._silent_since_s))
            self._ask(s.Read(linearizable=True))

    def heard(self) -> None:
        """Take in an answer or a new head, before the account sees that."""
        since_s, self._silent_since_s, now = self._silent_since_s, None, self._loop.now()
        if since_s is not None:
            self._next_s = now + min(ASK_AGAIN_S, REST_SHARE * (now - self._account.committed_s))
            if now - since_s > PROBE_S:
                self._account.lacked_store(since_s, now)

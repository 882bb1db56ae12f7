"""A client for a blocking store library: a request thread and a watch thread, which report to the loop.

Requests run one at a time, in order. When one fails, those queued behind it are dropped. They stay
unanswered, which the protocol allows during an outage.
"""

import queue
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, Protocol

from ftruntime.observe import Report
from ftruntime.protocol import store
from ftruntime.system.threads import RankThread
from ftruntime.wire import Loop, Timer

from .messages import Changed, CurrentState, RankEndpoint, RankEndpoints
from .seam import StoreCallbacks, StoreUnavailable
from .watch_delivery import WatchDelivery

FIRST_REST_S: Final = 0.02  # back-off between connection attempts
LAST_REST_S: Final = 1.0


class Backend(Protocol):
    """The interface of a store with blocking calls, which raise StoreUnavailable if they fail. ``watch`` is
    called on a separate thread."""

    def watch(self) -> Iterator[Changed | RankEndpoints | CurrentState]:
        """Yield changes until the watch breaks; it is then called again. The first message signals that the
        store is up: a ``CurrentState``, or empty ``RankEndpoints`` if nothing was missed."""

    def execute(self, request: store.Request) -> store.Answer:
        """Execute ``request`` once; never retry after a failure."""

    def sit(self, seat: RankEndpoint) -> None:
        """Publish the endpoint ``seat``, unless a later life of the rank has one."""

    def publish(self, report: Report) -> None:
        """Keep ``report`` for ``fthsdp status``."""

    def look(self) -> tuple[store.View, tuple[Report, ...]]:
        """Return the job's head, records and leases, and the published status reports."""

    def close(self) -> None:
        """Make blocked calls return soon. Called from any thread."""


class ThreadedClient:
    """A non-blocking store client that runs the blocking calls of ``backend`` on background threads."""

    def __init__(self, loop: Loop, callbacks: StoreCallbacks, backend: Backend) -> None:
        self._loop, self._callbacks, self._backend = loop, callbacks, backend
        self._news = WatchDelivery(callbacks, self._send)
        self._asked: queue.SimpleQueue[tuple[float, type, Callable[[], object]] | None] = queue.SimpleQueue()
        self._met, self._closed = threading.Event(), threading.Event()
        self.up = False
        self.reason = ""
        self._refused: type | None = None  # the kind of request that the store refuses although it is up
        self._retry: Timer | None = None
        for name, work in (("ft-store-watch", self._watch), ("ft-store-ask", self._work)):
            RankThread(target=self._guarded, args=(work,), name=name, daemon=True).start()

    # -- on the loop's thread ------------------------------------------------------------------

    def ask(self, call: int, request: store.Request) -> None:
        if self.up or not self.reason:
            self._later(type(request), lambda: self._answer(call, self._backend.execute(request)))

    def announce(self, seat: RankEndpoint) -> None:
        self._news.announce(seat)

    def _send(self, seat: RankEndpoint) -> None:
        self._later(RankEndpoint, lambda: self._backend.sit(seat))

    def publish(self, report: Report) -> None:
        if self.up:
            self._later(Report, lambda: self._backend.publish(report))

    def drain(self, seconds: float) -> None:
        done = threading.Event()
        self._later(threading.Event, done.set)
        done.wait(seconds)

    def close(self) -> None:
        self._closed.set()
        self._met.set()
        self._asked.put(None)
        self._backend.close()

    def look(self) -> tuple[store.View, tuple[Report, ...]]:
        """Return the store's content and status reports. This call blocks, and raises StoreUnavailable."""
        return self._backend.look()

    def _later(self, kind: type, act: Callable[[], object]) -> None:
        self._asked.put((time.monotonic(), kind, act))

    def _tell(self, message: Changed | RankEndpoints | CurrentState) -> None:
        if self._closed.is_set():
            return
        if not self.up:
            self.up, self.reason = True, ""
            self._news.announce_again()
        elif isinstance(message, Changed) and isinstance(message.change, store.HeadChanged):
            self._done(store.Cas)  # this client may not need to repeat its own
        self._news.tell(message)

    def _lost(self, reason: str) -> None:
        self.up, self.reason = False, reason

    def _guarded(self, work: Callable[[], object]) -> None:
        """Re-raise any unexpected exception of ``work`` on the loop's thread, which ends the loop."""
        try:
            work()
        except Exception as error:
            self._loop.call(partial(_fail, error))

    # -- the request thread --------------------------------------------------------------------

    def _work(self) -> None:
        self._met.wait()
        lost = 0.0
        while (asked := self._asked.get()) is not None:
            since, kind, act = asked
            if since >= lost:
                try:
                    act()
                except StoreUnavailable as away:
                    lost = time.monotonic()
                    self._loop.call(partial(self._request_failed, kind, away.reason))
                else:
                    self._loop.call(partial(self._done, kind))

    def _request_failed(self, kind: type, reason: str) -> None:
        """Record why a request failed, and schedule a resend of the ranks' endpoints, since requests queued
        behind it were dropped. If the store is down, do nothing: reconnecting resends them."""
        if self.up:
            self._refused, self.reason = kind, reason
            if self._retry is not None:
                self._retry.cancel()
            self._retry = self._loop.after(LAST_REST_S, self._announce_again)

    def _announce_again(self) -> None:
        if not self._news.announce_again():  # a request that timed out has been carried out after all
            self._done(RankEndpoint)

    def _done(self, kind: type) -> None:
        """Record that a request of type ``kind`` succeeded, and clear the error if that type had caused it.
        Other types do not clear it, because a store that is out of space still answers reads."""
        if self.up and kind is self._refused:
            self._refused, self.reason = None, ""

    def _answer(self, call: int, answer: store.Answer) -> None:
        self._loop.call(lambda: None if self._closed.is_set() else self._callbacks.answer(call, answer))

    # -- the watch thread ----------------------------------------------------------------------

    def _watch(self) -> None:
        rest = FIRST_REST_S
        while not self._closed.is_set():
            try:
                for message in self._backend.watch():
                    self._loop.call(partial(self._tell, message))
                    self._met.set()
                    rest = FIRST_REST_S
            except StoreUnavailable as away:
                self._loop.call(partial(self._lost, away.reason))
            self._closed.wait(rest)
            rest = min(LAST_REST_S, 2 * rest)


def _fail(error: Exception) -> None:
    raise error

"""Fixtures of store tests: the store under test, and members that send it requests."""

import itertools
import threading
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

import pytest
from msgspec.structs import replace

from conformance.broken import Broken, Misuse, hold
from conformance.suite import NOT_RUN, RUN_AGAIN
from ftruntime.protocol import store as s
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores import Client, RankEndpoint, StoreCallbacks, Where, connect, where
from ftruntime.wire import Endpoint, Loop, PeerIdentity

from .describe import line, several

AGAIN_S = 1.0
BEAT_S = 0.05
LAST: Final = 12  # requests that a failure shows
NOWHERE: Final = Endpoint("127.0.0.1", 1)  # for stores that are reached without one
TOKEN: Final = "the token of the conformance suite"

Connect = Callable[[Loop, Endpoint, StoreCallbacks], Client]


def no_server() -> None:
    """Do nothing. This is ``Served.restart`` for a store that has no server to restart, and whose durability
    depends only on its clients' writes."""


class Served(NamedTuple):
    """Describes a running, empty store that one test has to itself.

    endpoint:  the store's network address; ``NOWHERE`` if it has none, like a store in a file
    connect:   makes a client that reaches the store at the given endpoint (a relay's, perhaps) and reports to
               ``StoreCallbacks`` on the loop's thread. If this function can be pickled, tests also use it
               in other processes
    restart:   kills the store without a warning and starts it at the same endpoint; needed only for stores
               that declare "durable" and have a server
    """

    endpoint: Endpoint
    connect: Connect
    restart: Callable[[], object] = no_server

    @classmethod
    def at(cls, address: str, restart: Callable[[], object] = no_server, token: str = TOKEN) -> Served:
        """Describe the store at ``address``, given as in ``FTHSDP_STORE``. Clients connect as a job's do."""
        try:
            location = where(address)
        except ConfigError as error:
            raise Misuse(str(error)) from None
        return cls(next(iter(location.endpoints), NOWHERE), partial(_as_a_job, location, token), restart)


def _as_a_job(at: Where, token: str, loop: Loop, endpoint: Endpoint, callbacks: StoreCallbacks) -> Client:
    if at.endpoints and endpoint != at.endpoints[0]:  # a relay, which the client must not get around
        at = replace(at, endpoints=(endpoint,))
    try:
        return connect(loop, at, token.encode(), PeerIdentity("rank", "job"), callbacks)
    except ConfigError as error:
        raise Misuse(str(error)) from None


class Member:
    """Wraps a store client for tests. It records the watch events that it receives in ``changes``, and the
    ranks' endpoints in ``seats``, in order of arrival.

    Both lists begin with the store's content at the time of connection. ``asked`` lists the requests of all
    clients of the test, as (member, call number, request).
    """

    def __init__(
        self,
        loop: Loop,
        connect: Connect,
        endpoint: Endpoint,
        patience_s: float,
        asked: list[Asked] | None = None,
        watches: bool = True,
    ) -> None:
        self._loop, self._calls, self._patience_s = loop, itertools.count(1), patience_s
        self._asked = [] if asked is None else asked
        self.answers: dict[int, list[s.Answer]] = {}
        self.changes: list[s.Change] = []
        self.seats: list[RankEndpoint] = []
        self.threads: set[threading.Thread] = set()  # on which callbacks were called
        change = self._callback(self.changes.append) if watches else None
        callbacks = StoreCallbacks(self._callback(self._answered), change, self._callback(self.seats.extend))
        self.client = connect(loop, endpoint, callbacks)

    def _callback(self, function: Callable[..., object]) -> Callable[..., None]:
        def called(*arguments: object) -> None:
            self.threads.add(threading.current_thread())
            function(*arguments)

        return called

    def _answered(self, call: int, answer: s.Answer) -> None:
        self.answers.setdefault(call, []).append(answer)

    def send(self, request: s.Request) -> int:
        """Send a request without waiting; returns the call number."""
        call = next(self._calls)
        self._asked.append((self, call, request))
        self.client.ask(call, request)
        return call

    def ask(self, request: s.Request) -> Any:
        """Send ``request`` to the store, and return its answer once it has come."""
        return self.answer(self.send(request))

    def answer(self, call: int) -> Any:
        """Wait for the answer to ``call``, and repeat the request if none comes: an overloaded etcd may lose
        answers. If a write had to be repeated, skip the test, because the write may have run twice."""
        self.wait(self._patience_s / 3, lambda: call in self.answers)
        if call in self.answers:
            return self.answers[call][0]
        request = next(request for who, number, request in self._asked if who is self and number == call)
        again = self.insist(request)
        if not isinstance(request, s.Read):
            pytest.skip(f"{NOT_RUN}the store lost an answer, as it may ({line(request)}){RUN_AGAIN}")
        return again

    def insist(self, request: s.Request) -> Any:
        """Repeat the request every second until it is answered: the connection may have broken unnoticed."""
        calls: list[int] = []
        while not any(call in self.answers for call in calls):
            if len(calls) * AGAIN_S >= self._patience_s:
                raise self._unanswered(request, len(calls))
            calls.append(self.send(request))
            self.wait(AGAIN_S, lambda: any(call in self.answers for call in calls))
        return next(self.answers[call][0] for call in calls if call in self.answers)

    def _unanswered(self, request: s.Request, times: int) -> Exception:
        """Return the error for an unanswered request. If the store has refused every write so far, the error
        is a Misuse, so that the remaining tests do not run into the same timeout."""
        reason = self.client.reason
        written = any(call in who.answers and not isinstance(one, s.Read) for who, call, one in self._asked)
        if reason and self.client.up and not written:
            return Misuse(f"the store is connected but refuses requests: {reason}")
        came = f"none to {times} times {line(request)}" + (f"; the client says {reason}" if reason else "")
        return Broken(f"an answer to a member that asks again within {self._patience_s:g} s", came)

    def read(self) -> s.View:
        """Return the store's current head, records and leases."""
        view: s.View = self.insist(s.Read(True))
        return view

    def until(
        self, done: Callable[[], object], what: str = "what was waited for", missing: Callable[[], str] = str
    ) -> None:
        """Run the loop until ``done()``. On timeout, raises Broken with the text of ``missing()``."""
        end = time.monotonic() + self._patience_s
        while not done():
            if time.monotonic() > end:
                came = missing() or f"nothing; the client says {self.client.reason or 'that it is connected'}"
                raise Broken(f"{what} within {self._patience_s:g} s", came)
            beat = self._loop.after(BEAT_S, lambda: None)  # the loop sleeps until something happens
            self._loop.turn()
            beat.cancel()

    def wait(self, seconds: float, done: Callable[[], object] = lambda: False) -> None:
        """Run the loop for ``seconds``, or until ``done()``."""
        end = time.monotonic() + seconds
        self.until(lambda: done() or time.monotonic() >= end)

    def heard(self, changes: Iterable[s.Change], later: s.Change | None = None) -> None:
        """Wait until the watch has delivered all ``changes``, in any order.

        ``later`` is a change that was made after all of them, and lets a test fail without a long timeout.
        Once ``later`` has arrived, the missing changes get only ``AGAIN_S`` more seconds before they count as
        lost.
        """
        wanted, seen = list(changes), 0

        def lacking() -> list[s.Change]:
            nonlocal wanted, seen
            news, seen = self.changes[seen:], len(self.changes)
            wanted = [change for change in wanted if change not in news]
            return wanted

        count = len(wanted)
        if later is not None:
            self.until(lambda: not lacking() or later in self.changes, f"news that {line(later)}")
            self.wait(AGAIN_S, lambda: not lacking())
            hold(not lacking(), f"news of {count} changes", f"all but {several('change', map(line, wanted))}")
        self.until(
            lambda: not lacking(), f"news of {count} changes",
            lambda: f"all but {several('change', map(line, wanted))}",
        )  # fmt: skip


Asked: TypeAlias = tuple[Member, int, s.Request]


class Place:
    """Connects the clients of one test to its store, and runs them all on one event loop."""

    def __init__(self, served: Served, patience_s: float = 60.0) -> None:
        self.served, self.loop, self._patience_s = served, Loop(), patience_s
        self._members: list[Member] = []
        self._asked: list[Asked] = []

    def member(self, endpoint: Endpoint | None = None, watches: bool = True, waits: bool = True) -> Member:
        """Connect a new client to the store, or to a relay at ``endpoint``, and return it. Without ``waits``
        it may still be connecting."""
        at = endpoint or self.served.endpoint
        member = Member(self.loop, self.served.connect, at, self._patience_s, self._asked, watches)
        self._members.append(member)
        try:
            member.until(lambda: member.client.up or not waits, "a connection to the store")
        except Broken:
            if len(self._members) > 1:
                raise
            reason = member.client.reason or "the client's `up` stays false"
            raise Misuse(f"no connection to the store within {self._patience_s:g} s: {reason}") from None
        return member

    def members(self, count: int) -> list[Member]:
        return [self.member() for _ in range(count)]

    def history(self) -> list[str]:
        """The last requests with their answers."""
        numbers = {id(member): number for number, member in enumerate(self._members)}
        lines = []
        for member, call, request in self._asked[-LAST:]:
            answers = " and ".join(map(line, member.answers.get(call, []))) or "no answer"
            lines.append(f"member {numbers.get(id(member), '?')}: {line(request)} -> {answers}")
        before = len(self._asked) - len(lines)
        return [*([f"{before} requests before these"] if before else []), *lines]

    def close(self) -> None:
        """Close all store clients of this test. New clients may be connected afterwards."""
        while self._members:
            self._members.pop().client.close()
        self._asked.clear()

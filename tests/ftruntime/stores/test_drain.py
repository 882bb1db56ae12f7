"""The embedded store carries out what a client has asked before it drains and closes."""

import contextlib
import math
import select
from types import SimpleNamespace

import pytest

from conformance.stores.values import record
from ftruntime.protocol import store as s
from ftruntime.stores import StoreCallbacks, client
from ftruntime.stores.durable import register_in
from ftruntime.stores.embedded import EmbeddedStore
from ftruntime.wire import Loop
from tests.ftruntime.wire.pair import turn_until

from .served import TOKEN, connect

PATIENCE_S = 60.0


def turn(loop):
    loop.soon(bool)  # or it would sleep
    loop.turn()


@pytest.fixture
def ends(tmp_path, monkeypatch):
    """A client and its store, which runs only when the test turns its loop, or while the client sleeps."""
    ends = SimpleNamespace(loop=Loop(), store_loop=Loop(), answered=[], on_answer=lambda call: None)

    def answer(call, _):
        ends.answered.append(call)
        ends.on_answer(call)

    ends.store = EmbeddedStore(ends.store_loop, tmp_path, TOKEN.encode(), "job")
    ends.client = connect(ends.loop, ends.store.endpoint, StoreCallbacks(answer, None, len))
    sleep = SimpleNamespace(sleep=lambda seconds: turn(ends.store_loop))
    monkeypatch.setattr(client, "time", sleep)
    with contextlib.closing(ends.store), contextlib.closing(ends.client):
        ends.client.ask(0, s.Read(True))
        serve_until(ends, lambda: ends.answered)
        ends.answered.clear()
        yield ends


def serve_until(ends, done):
    turn_until(ends.loop, lambda: turn(ends.store_loop) or done())


def put(ends, *replicas):
    for replica in replicas:
        ends.client.ask(replica, s.Put(record(replica, 1)))


def test_requests_are_not_lost_if_the_client_closes_before_the_store_has_read_them(ends, tmp_path):
    """A close with an unread answer resets the connection. The store finds that out with its next answer,
    and reads no more."""
    put(ends, 0)
    while not select.select([ends.client._connection.sock], [], [], 0)[0]:
        turn(ends.store_loop)
    (guest,) = ends.store._guests
    guest.connection.turn = 100  # bytes, so that the requests do not all come in one read
    put(ends, *range(1, 20))
    ends.client.drain(PATIENCE_S)
    ends.client.close()
    turn_until(ends.store_loop, lambda: not ends.store.in_use)
    assert len(register_in(tmp_path).view().records) == 20


def test_requests_that_the_socket_has_not_taken_are_sent(ends, tmp_path):
    ends.client._connection.pause(True)
    put(ends, 0, 1)
    ends.client._connection.pause(False)
    assert ends.client._connection.queued
    ends.client.drain(PATIENCE_S)
    assert len(register_in(tmp_path).view().records) == 2


@pytest.mark.parametrize("in_callback", [False, True])
def test_answers_that_come_during_a_drain_are_given_afterwards_and_in_order(ends, in_callback):
    """A rank drains its client from within the protocol, which an answer may have called."""

    def drain():
        put(ends, 2)
        before = list(ends.answered)
        ends.client.drain(PATIENCE_S)
        assert ends.answered == before and len(ends.store._durable.register.view().records) == 3
        put(ends, 3)
        turn(ends.store_loop)

    put(ends, 0, 1)
    if in_callback:
        ends.on_answer = lambda call: call == 0 and drain()
    else:
        drain()
    serve_until(ends, lambda: len(ends.answered) >= 4)
    assert ends.answered == [0, 1, 2, 3]


def test_a_drain_waits_neither_for_a_lost_connection_nor_for_its_requests(ends, tmp_path):
    put(ends, 0)
    (guest,) = ends.store._guests
    guest.connection.lose("the test cuts it")
    ends.client.drain(math.inf)
    serve_until(ends, lambda: not ends.client.up)
    serve_until(ends, lambda: ends.client.up)
    put(ends, 1)
    ends.client.drain(math.inf)
    assert register_in(tmp_path).view().records == (record(1, 1),)

"""What the store and a leader do for one rank's endpoint does not depend on the number of ranks."""

import sys

import pytest

from ftruntime.stores import RankEndpoint, StoreCallbacks
from ftruntime.stores.client import EmbeddedClient
from ftruntime.stores.embedded import EmbeddedStore
from ftruntime.stores.messages import CurrentState, RankEndpoints
from ftruntime.stores.watch_delivery import WatchDelivery
from ftruntime.wire import Endpoint, Loop, PeerIdentity

TOKEN = b"t" * 16


def seat(position, port=9):
    return RankEndpoint(0, position, 0, Endpoint("127.0.0.1", port))


def calls_for_one_more_rank(folder, ranks):
    """``ranks`` endpoints are stored, and as many clients wait for others."""
    loop, heard = Loop(), []
    store = EmbeddedStore(loop, folder, TOKEN, "job")

    def watcher(position):
        callbacks = StoreCallbacks(print, None, lambda seats: heard.append((position, seats)))
        who = PeerIdentity("rank", "job")
        return EmbeddedClient(loop, store.endpoint, TOKEN, who, callbacks, of=(0, position))

    def until(done):
        while not done():
            loop.turn()

    clients = [watcher(ranks + number) for number in range(ranks)]
    until(lambda: len(heard) == ranks)
    for position in range(ranks):
        clients[0].announce(seat(position))
    clients[0].announce(seat(ranks))
    until(lambda: len(heard) > ranks)
    heard.clear()
    calls = []
    sys.setprofile(
        lambda frame, event, _: frame.f_code.co_filename.endswith("embedded.py") and calls.append(1)
    )
    try:
        clients.append(watcher(1))
        clients[-1].announce(seat(ranks + 1))
        until(lambda: len(heard) == 2)
    finally:
        sys.setprofile(None)
    assert sorted(heard) == [(1, (seat(1),)), (ranks + 1, (seat(ranks + 1),))]
    for opened in (*clients, store):
        opened.close()
    return len(calls)


def test_the_store_does_not_visit_other_ranks_for_a_look_up_or_an_announcement(tmp_path):
    assert calls_for_one_more_rank(tmp_path / "a", 128) < 2 * calls_for_one_more_rank(tmp_path / "b", 4)


@pytest.fixture
def leader():
    """It has announced three endpoints, of which the store had two."""
    sent = []
    news = WatchDelivery(StoreCallbacks(print, None, len), sent.append)
    news.tell(CurrentState(None, (seat(1),)))
    news.tell(RankEndpoints((seat(2), seat(3, port=8))))
    for position in (1, 2, 3):
        news.announce(seat(position))
    assert sent == [seat(3)]
    sent.clear()
    return news, sent


def test_a_reconnection_sends_only_the_endpoint_that_may_not_have_arrived(leader):
    news, sent = leader
    news.announce_again()
    news.tell(CurrentState(None, (seat(1), seat(2))))
    assert sent == [seat(3)]


def test_a_store_that_has_lost_an_endpoint_gets_it_again(leader):
    news, sent = leader
    news.announce_again()
    news.tell(CurrentState(None, (seat(2),)))
    assert sent == [seat(3), seat(1)]


def test_a_leader_does_not_restore_an_endpoint_that_its_rank_has_replaced_meanwhile():
    sent = []
    news = WatchDelivery(StoreCallbacks(print, None, lambda seats: news.announce(*seats)), sent.append)
    news.tell(RankEndpoints((seat(1, port=8),)))
    news.tell(CurrentState(None, (seat(1),)))
    assert not sent and not news.announce_again()

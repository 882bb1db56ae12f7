"""The load that a dry run reports: its counts, its bounds, and the ranks that share a host."""

import contextlib
import socket
from collections import Counter

import msgspec
import pytest

from emulator.dry_run._load import LAST, Period, Window, files_of_a_save, periods_of
from emulator.dry_run._load_bounds import Figure, load_of
from emulator.dry_run._load_meter import MeteredConnection, RankCounts
from emulator.dry_run._shared_host import EPHEMERAL_PORTS, DialQueue, SparePorts
from faultinject import JobShape
from ftruntime.driver.peers.relay import Inquiry
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.store import Read
from ftruntime.stores.messages import Announce, RankEndpoint, RankEndpoints, StoreRequest, Subscribe
from ftruntime.wire import Endpoint, Frame, Handlers, Listener, Loop, PeerIdentity, decoder
from ftruntime.wire.ends import UNPROVED
from tests.ftruntime.driver.namespace import namespace
from tests.ftruntime.wire.pair import turn_until

CONFIG = JobConfig(replicas=2, ranks_per_replica=512)
ENDPOINT = RankEndpoint(0, 5, 0, Endpoint("127.0.0.1", 9))
WHO = PeerIdentity("rank", "job")
TOKEN = b"a" * 16


def sent_to_store(rank, *messages):
    connection = MeteredConnection.__new__(MeteredConnection)
    for message in messages:
        rank.store_message(connection, True, message, len(msgspec.msgpack.encode(message)))


def test_a_slow_start_has_the_counts_of_a_quick_one():
    quick, slow = (RankCounts((0, 5), frozenset()) for _ in range(2))
    for rank, repeats in ((quick, 1), (slow, 4)):
        for _ in range(repeats):
            sent_to_store(rank, Subscribe(False, (0, 5)), Announce(ENDPOINT))
            for message in (Inquiry("host"), RankEndpoints((ENDPOINT,) * (4 // repeats))):
                rank.peer_message(message, len(msgspec.msgpack.encode(message)))
        assert [rank.counts[name] for name in ("store_connections", "store_requests", "messages")] == [
            1,
            2,
            4,
        ]
    assert quick.counts["store_bytes"] == slow.counts["store_bytes"]


@pytest.mark.parametrize(("position", "requests"), [(0, 0), (5, 1)])
def test_only_a_leader_may_poll_the_store(position, requests):
    rank = RankCounts((0, position), frozenset())
    sent_to_store(rank, StoreRequest(1, Read(False)))
    assert rank.counts["follower_requests"] == rank.counts["store_requests"] == requests


def test_a_job_is_divided_into_its_start_steps_and_recoveries():
    lives = {2: (0, 0), 3: (0, 0), 5: (0,), 6: (0, 1), 7: (0, 1), 8: (0, 1), LAST: (0, 1)}
    windows = [
        Window(replica, life, round, 4, round - 1, round, {"messages": 1, "descriptors": 5}, saved={"a": 1})
        for round, of_round in lives.items()
        for replica, life in enumerate(of_round)
    ]
    periods = periods_of(windows, JobShape(replicas=2, ranks_per_replica=4), [(7.5, 7.6)])
    assert [(period.phase, period.rounds, period.starts) for period in periods] == [
        ("start", 2, 2), ("step", 1, 0), ("recovery", 3, 1), ("step", 1, 0), ("recovery", 1, 0),
    ]  # fmt: skip
    assert periods[2].totals == {"messages": 3, "descriptors": 10}
    assert files_of_a_save(windows) == 7


def test_a_store_that_is_emptied_after_a_commit_may_be_refilled_in_the_next_round():
    windows = [
        Window(replica, 0, round, 512, round - 1, round) for round in range(1, 5) for replica in (0, 1)
    ]
    windows[4].totals = {"store_requests": 512}  # in round 3
    periods = periods_of(windows, JobShape(replicas=2, ranks_per_replica=512), [(1.99, 1.99)])
    assert [period.phase for period in periods] == ["start", "recovery", "recovery", "step"]
    assert not any(load_of(periods, Figure(0, 0), CONFIG).problems())


@pytest.mark.parametrize(
    ("name", "count"),
    [
        ("kept_connections", 1024),
        ("follower_requests", 32),
        ("follower_files", 1024),
        ("new_connections", 1024),
        ("messages", 1024 * 512),
        ("message_bytes", 1024 * 512 * 8),
    ],
)
def test_a_count_beyond_its_bound_fails_if_it_recurs(name, count):
    sound, wrong = Period("step"), Period("step", totals=Counter({name: count}))
    assert any(load_of([sound, wrong, sound], Figure(0, 0), CONFIG).problems()) == name.startswith("follower")
    load = load_of([sound, wrong, sound, sound, wrong], Figure(0, 0), CONFIG)
    assert f"{count:,}" in next(load.problems()) and "OVER" in load.headline()


def test_the_line_on_load_says_what_it_does_not_count():
    claim, _, uncounted = load_of([Period("step")], Figure(0, 0), CONFIG).headline().partition("not counted")
    assert "within the bounds" in claim and "limit" not in claim + uncounted
    assert all(part in uncounted for part in ("script", "launcher", "reads of files"))


def test_light_ranks_never_have_more_handshakes_than_the_store_keeps():
    loop, made, heard, failures, decode = Loop(), [], [], [], decoder(Inquiry)
    with contextlib.ExitStack() as stack:

        def met(connection, who):
            made.append(stack.enter_context(contextlib.closing(connection)))
            connection.send(Frame(Inquiry("host")))
            return Handlers(lambda message, payload: heard.append(message))

        store = Listener(loop, "127.0.0.1", 0, TOKEN, lambda: WHO, decode, met)
        stack.callback(store.close)
        queue = DialQueue(processes=UNPROVED // 8)
        for _ in range(40):
            queue.dial(loop, store.endpoint, TOKEN, WHO, decode, met, failures.append, "")
        while len(made) < 80:
            loop.turn()
            assert len(store._unproved) <= 4 and not failures
        turn_until(loop, lambda: len(heard) == 80)
    loop.stop()
    loop.run()


@pytest.mark.parametrize(("has_spare_ports", "served"), [(False, 141), (True, 282)])
def test_an_address_serves_as_many_light_ranks_as_it_has_ports_for_dialling(has_spare_ports, served):
    """This is a hundredth of Linux's range, so a fifth of the paper's job is 197 ranks."""
    with namespace(), contextlib.ExitStack() as stack:
        EPHEMERAL_PORTS.write_text("40000 40281")
        loop, ranks = Loop(), 0
        listen = SparePorts().listener if has_spare_ports else Listener
        store = stack.enter_context(socket.create_server(("127.0.0.1", 29651), backlog=1024))
        with contextlib.suppress(OSError):
            while ranks < 300:
                stack.callback(listen(loop, "127.0.0.1", 0, TOKEN, lambda: WHO, None, None).close)
                stack.enter_context(socket.create_connection(store.getsockname(), 10))
                ranks += 1
    loop.stop()
    loop.run()
    assert ranks == served

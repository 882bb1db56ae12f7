"""A replica registers when all of its ranks are there, and names those that are not."""

from types import SimpleNamespace

import pytest

from ftruntime.driver import Settings
from ftruntime.driver.handlers.store_requests import Access, StoreRequests
from ftruntime.driver.handlers.wait_reports import WaitReports
from ftruntime.driver.peers.replica_assembly import ReplicaAssembly
from ftruntime.observe import Observe
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.effects import StoreCall
from ftruntime.protocol.events import Started, StoreAnswer
from ftruntime.protocol.rank import Rank
from ftruntime.protocol.register import Register
from ftruntime.stores import RankEndpoint, Where
from ftruntime.stores.embedded import EmbeddedStore
from ftruntime.wire import Endpoint, Listener, Loop, PeerIdentity

HERE = Endpoint("127.0.0.1", 1)


def test_a_leader_waits_for_the_ranks_of_its_own_start(monkeypatch):
    monkeypatch.setattr("ftruntime.driver.peers.replica_assembly.REPORT_S", 0.01)
    loop, begun, reported = Loop(), [], []
    muster = ReplicaAssembly(
        loop, 1, 3, (1, 2), lambda: begun.append(True), lambda ranks, s: reported.append(ranks)
    )
    muster.update_endpoints(
        [RankEndpoint(1, 1, 3, HERE), RankEndpoint(1, 2, 2, HERE), RankEndpoint(0, 2, 3, HERE)]
    )
    while len(reported) < 2:
        loop.turn()
    assert reported == [[2], [2]] and not begun and not muster.over
    muster.update_endpoints([RankEndpoint(1, 2, 3, HERE)])
    muster.update_endpoints([RankEndpoint(1, 2, 3, HERE)])
    loop.turn()
    assert begun == [True] and muster.over


def test_a_leader_whose_start_count_was_reset_does_not_wait_for_its_ranks():
    """A fresh torchrun counts from 0 again. Its ranks were never seated, and the leader waited for ever."""
    loop, begun = Loop(), []
    muster = ReplicaAssembly(loop, 1, 0, (1, 2), lambda: begun.append(True), lambda *_: None)
    muster.update_endpoints([RankEndpoint(1, 1, 2, HERE), RankEndpoint(0, 1, 5, HERE)])
    loop.turn()
    assert begun == [True]


def test_a_leader_without_other_ranks_does_not_wait():
    loop, begun = Loop(), []
    ReplicaAssembly(loop, 1, 0, (), lambda: begun.append(True), lambda *_: None)
    loop.turn()
    assert begun == [True]


class Start:
    """The store's side of the ranks of one replica, with a real store and sockets on one loop."""

    TOKEN = b"a token of this test"

    def __init__(self, folder, ranks):
        self.loop, self.begun, self.ranks = Loop(), [], {}
        self.config = JobConfig(job="job", replicas=1, ranks_per_replica=ranks, fan_out=3)
        self.store = EmbeddedStore(self.loop, folder, self.TOKEN, "job")

    def add(self, position):
        def met(connection, parent):
            return self.ranks[position].welcome_parent(connection, parent.position)

        who = PeerIdentity("rank", "job", 0, position)
        listener = Listener(self.loop, "127.0.0.1", 0, self.TOKEN, lambda: who, None, met)
        parts = SimpleNamespace(
            loop=self.loop,
            settings=Settings(
                self.config, 0, position, 0, Where((self.store.endpoint,)), "", observe=Observe(publish_s=0)
            ),
            links=SimpleNamespace(endpoint=listener.endpoint, update_endpoints=len),
            handle=lambda started: self.begun.append(position),
        )
        self.ranks[position] = StoreRequests(parts, None, None, Access(self.TOKEN, lambda: who, ""))
        self.ranks[position].open(0)

    def until(self, done):
        deadline = self.loop.now() + 60
        while not done():
            assert self.loop.now() < deadline
            self.loop.after(0.01, bool)
            self.loop.turn()

    def until_all_have_left_the_store(self):
        self.until(lambda: not (self.store.in_use or any(r.parent.lookup for r in self.ranks.values())))


def test_ranks_wait_without_a_connection_to_the_store_and_the_leader_begins_last(tmp_path):
    start = Start(tmp_path, 30)
    for position in range(2, 30):
        start.add(position)
    start.until_all_have_left_the_store()
    assert start.ranks[4].problem() == "cannot join yet, not started: rank 1 of replica 0"
    start.add(0)
    start.until(lambda: start.ranks[0].problem() == "cannot join yet, not started: rank 1 of replica 0")
    start.add(1)
    start.until(lambda: 0 in start.begun)
    assert sorted(start.begun) == list(range(30)) and start.begun[-1] == 0


def test_a_waiting_rank_is_found_after_the_store_has_lost_its_endpoint(tmp_path, monkeypatch):
    monkeypatch.setattr("ftruntime.driver.peers.relay.REPEAT_S", 0.1)
    start = Start(tmp_path / "first", 2)
    start.add(1)
    start.until_all_have_left_the_store()
    start.store.close()
    port = start.store.endpoint.port
    start.store = EmbeddedStore(start.loop, tmp_path / "second", start.TOKEN, "job", port=port)
    start.add(0)
    start.until(lambda: start.begun == [1, 0])


@pytest.mark.parametrize(("restarts", "advised"), [(0, False), (1, True)])
def test_a_rebuild_is_advised_only_if_the_store_should_have_the_job(restarts, advised):
    rank = Rank(JobConfig(replicas=2), 0, 0, nonce="0", attempt=restarts)
    waits = WaitReports.__new__(WaitReports)
    waits._parts, waits._watchdog = SimpleNamespace(rank=rank), SimpleNamespace(paused=False)
    waits._step_ticks, waits._earlier_steps_ticks = 100, [1]
    assert waits._job_wait() == ""
    read = next(effect for effect in rank.step(Started(), 0.0) if isinstance(effect, StoreCall))
    rank.step(StoreAnswer(read.call, Register().view()), 0.0)
    assert ("tell rebuild" in waits._job_wait()) == advised

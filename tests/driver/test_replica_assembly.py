"""A replica registers when all of its ranks are there, and names those that are not."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from ftruntime.driver.handlers.store_requests import Access, StoreRequests
from ftruntime.driver.peers.replica_assembly import ReplicaAssembly
from ftruntime.protocol.config import JobConfig
from ftruntime.stores import RankEndpoint
from ftruntime.wire import Endpoint, Loop, PeerIdentity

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


@pytest.mark.parametrize(("position", "parent"), [(1, 0), (3, 1)])
def test_a_non_leader_waits_only_for_its_parent(position, parent, monkeypatch):
    """Ranks further down the tree never hear where the first one listens, and said that it was missing."""
    callbacks = []
    monkeypatch.setattr(
        "ftruntime.driver.handlers.store_requests.connect",
        lambda loop, store, token, who, heard, source, of: (
            callbacks.append(heard) or SimpleNamespace(close=bool, up=True, reason="")
        ),
    )
    settings = SimpleNamespace(
        replica=1, position=position, life=0, store=None, positions=(),
        config=JobConfig(replicas=2, ranks_per_replica=4, fan_out=2),
    )  # fmt: skip
    loop, begun = Loop(), []
    links = SimpleNamespace(endpoint=HERE, update_endpoints=lambda seats: None)
    rig = SimpleNamespace(loop=loop, settings=settings, links=links, handle=begun.append)
    who = PeerIdentity("rank", "job", 1, position, 0, 0)
    side = StoreRequests(rig, None, None, Access(b"token", lambda: who, "127.0.0.1"))
    side.open(0)
    assert side.problem() == f"cannot join yet, not started: rank 1/{parent}"
    callbacks[0].seats((RankEndpoint(1, parent, 0, HERE),))
    loop.turn()
    assert len(begun) == 1

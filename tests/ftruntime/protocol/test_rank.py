"""Tests ``Rank``, the state machine of one process: a member, and at position 0 also the replica's leader."""

import inspect
import re

import pytest

from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol import store
from ftruntime.protocol.effects import (
    Apply,
    Connect,
    Exit,
    Launch,
    Measure,
    Send,
    SetTimer,
    StoreCall,
    WarmUp,
)
from ftruntime.protocol.errors import ErrorClass, ErrorReport
from ftruntime.protocol.events import Event
from ftruntime.protocol.rank import MEMBER_TIMERS, Rank
from tests.tools.explore.bookkeeping import simplify
from tests.tools.explore.copies import clone

from .builders import closed, committed, everyone, head_of, job, life, lives, nonce, train_plan, word

CONFIG = job(ranks_per_replica=1)
HEAD = head_of(CONFIG, train_plan(CONFIG, 0, lives(0)))
ROUND = HEAD.round


def of(kind, effects):
    return [x for x in effects if isinstance(x, kind)]


def leading(config=CONFIG, head=HEAD):
    """A rank of position 0 that has read ``head``, and what it did then."""
    rank = Rank(config, 0, 0, nonce(0), 0)
    (call,) = of(StoreCall, rank.step(e.Started(), 0.0))
    out = rank.step(e.StoreAnswer(call.call, store.View(head, (), everyone(config))), 0.0)
    return rank, out


def test_only_the_rank_at_position_0_has_a_leader():
    assert Rank(CONFIG, 1, 0).leader is not None
    assert Rank(job(), 1, 1).leader is None
    assert Rank(job(), 1, 1).step(e.Started(), 0.0) == []


def test_the_leaders_own_member_carries_out_an_order_in_the_same_step():
    _, out = leading()
    kinds = [type(x) for x in out if isinstance(x, Connect | WarmUp | Launch)]
    assert kinds == [Connect, WarmUp, Launch]


def test_orders_are_sent_to_the_other_ranks_before_the_own_work_starts():
    config = job(ranks_per_replica=3)
    _, out = leading(config, head_of(config, train_plan(config, 0, lives(0))))
    begins = [i for i, x in enumerate(out) if isinstance(x, Send) and isinstance(x.message, m.Begin)]
    (launch,) = [i for i, x in enumerate(out) if isinstance(x, Launch)]
    assert len(begins) == 2 and max(begins) < launch


def test_a_whole_round_runs_from_events_alone():
    rank, _ = leading()
    out = rank.step(e.BucketReady(ROUND, 0), 1.0)
    assert of(Measure, out) == [Measure(ROUND)]
    out = rank.step(e.Measured(ROUND, (2.0,)), 2.0)
    (cas,) = [c for c in of(StoreCall, out) if isinstance(c.request, store.Cas)]
    assert cas.request.head.by == life(0)
    after = committed(CONFIG, HEAD, train_plan(CONFIG, 1, lives(0), ranges=HEAD.plan.ranges))
    out = rank.step(e.StoreAnswer(cas.call, store.CasDone(True, after)), 3.0)
    assert of(Apply, out) == [Apply(HEAD.plan, (2.0,), False)]
    assert of(Launch, out) == []
    out = rank.step(e.Applied(ROUND), 4.0)
    assert rank.leader.held.step == rank.member.step == 1
    assert [x.plan.round for x in of(Launch, out)] == [ROUND + 1]


LEADER_TIMERS = """store renew poll close grace rest round late silent answers order roll recheck stalled
    linger save alone tap turn""".split()


def test_every_event_type_has_a_handler():
    kinds = {kind for kind in vars(e).values() if isinstance(kind, type) and issubclass(kind, Event)}
    handled = re.findall(
        r"(?:is|case|isinstance\(event,) e\.(\w+)", inspect.getsource(inspect.getmodule(Rank))
    )
    assert {getattr(e, name) for name in handled} | {Event} == kinds


@pytest.mark.parametrize(
    "event",
    [
        e.TimerFired("chunk", 99),
        e.TimerFired("range", 99),
        e.TimerFired("store", 99),
        e.TimerFired("round", 99),
        e.TimerFired("order", 99),
        e.BucketReady(99, 0),
        e.Withdrawn(99),
        e.Summed(99, True),
        e.Sent(99, 1),
        e.Transient(99, 1, "flap"),
        e.Reconnected(1),
        e.RangesLost(1),
        e.PeerLost(1, 1, "reset"),
        e.Measured(99, (1.0,)),
        e.Restored("L9", True),
        e.Saved("step-9", True),
        e.Watched(store.RecordChanged(word(CONFIG, life(1), 0, 1))),
        e.StoreAnswer(99, store.PutDone(False)),
    ],
)
def test_events_for_work_that_is_not_running_are_ignored(event):
    rank, _ = leading()
    assert rank.step(event, 1.0) == []


@pytest.mark.parametrize(
    "name",
    "store renew poll close grace rest round late silent order roll chunk range".split(),
)
def test_every_timer_name_has_a_handler(name):
    rank, _ = leading()
    assert not rank.awaits(name, 99) or name in ("renew", "poll")
    rank.step(e.TimerFired(name, 99), 1.0)
    assert (name in MEMBER_TIMERS) is (name in ("chunk", "range"))


def unnumbered(effects):
    """Effects, with store calls by what they ask."""
    named = [x.request if isinstance(x, StoreCall) else x for x in effects]
    return [x for x in named if not (isinstance(x, SetTimer) and x.name == "store")]


def test_a_simplified_rank_behaves_like_the_original():
    rank, out = leading()
    asked = {c.call: c.request for c in of(StoreCall, out + rank.step(e.TimerFired("close", ROUND), 1.0))}
    plain = clone(rank)
    waits = simplify(rank, {"put", "renew"})
    assert waits and {type(asked[call]) for call in waits} == {store.Read}
    assert all(rank.awaits("store", call) is (call in waits) for call in asked)
    for event in (e.Watched(store.HeadChanged(closed(HEAD))), e.TimerFired("poll", 0)):
        assert unnumbered(rank.step(event, 2.0)) == unnumbered(plain.step(event, 2.0))


def test_simplify_drops_notices_of_ended_rounds_and_the_order_count():
    rank, _ = leading()
    rank.step(e.TimerFired("rest", ROUND), 1.0)
    simplify(rank, ())
    assert rank.leader._rested == ROUND, "that round is still open"
    rank.step(e.Watched(store.HeadChanged(closed(HEAD))), 2.0)
    simplify(rank, ())
    assert rank.leader._rested == 0 and rank.leader._next_order == 0
    assert simplify(Rank(job(), 0, 1), ()) == ()


def test_simplify_keeps_the_order_count_during_a_roll_call():
    rank, _ = leading(head=head_of(CONFIG, train_plan(CONFIG, 0, lives(1, 2))))
    rank.leader._call_roll([])
    (number,) = {rank.leader._roll, rank.leader._next_order}
    simplify(rank, ())
    assert number > 0 and rank.leader._next_order == number


def test_timers_go_to_the_leader_or_to_the_member():
    rank, _ = leading()
    assert rank.awaits("round", ROUND) and not rank.awaits("round", ROUND + 1)
    assert rank.awaits("chunk", ROUND) and not rank.awaits("chunk", ROUND + 1)
    out = rank.step(e.TimerFired("renew", 0), 1.0)
    assert SetTimer("renew", 0, CONFIG.timeouts.lease / 3) in out
    follower = Rank(job(), 0, 1)
    assert not any(follower.awaits(name, 0) for name in LEADER_TIMERS)
    with pytest.raises(AssertionError, match="belongs to a leader"):
        follower.step(e.TimerFired("poll", 0), 1.0)


@pytest.mark.parametrize(
    "event",
    [e.StoreAnswer(1, store.PutDone(False)), e.Watched(store.HeadChanged(HEAD)), e.Confirmed()],
)
def test_only_leaders_talk_to_the_store(event):
    with pytest.raises(AssertionError, match="leaders"):
        Rank(job(), 0, 1).step(event, 0.0)


def test_a_replica_is_ready_when_its_ranks_have_warmed_up():
    rank, _ = leading()
    rank.step(e.Warm(), 1.0)
    assert rank.leader._prepared


def test_a_local_error_ends_the_process():
    rank, _ = leading()
    report = ErrorReport(ErrorClass.LOCAL_FATAL, "uncorrectable ECC error")
    assert rank.step(e.LocalError(report), 1.0) == [Exit("uncorrectable ECC error", True)]


def test_the_operators_confirmation_reaches_the_session():
    rank = Rank(CONFIG, 0, 0, nonce(0), 1)  # not the first life, and it has seen no head: that may be lost
    rank.step(e.Started(), 0.0)
    rank.step(e.Confirmed(), 1.0)
    assert rank.leader.session._confirmed


def test_a_lost_peer_causes_a_no_vote_and_then_a_seal():
    config = job(ranks_per_replica=1, replicas=2)
    rank, _ = leading(config, head_of(config, train_plan(config, 0)))
    rank.step(e.PeerLost(1, 1, "reset"), 1.0)
    assert rank.leader.run.state.name == "DROPPED", "sealed and answered within the step: it has no bucket"
    assert rank.leader.session.said.accuses == (1,)


def test_the_chunk_fast_path_has_the_effects_of_a_received_event():
    config = job(ranks_per_replica=1, replicas=2)
    plan = train_plan(config, 0)
    one, _ = leading(config, head_of(config, plan))
    one.step(e.Received((1, 0), m.Join(ROUND, 1, 1)), 1.0)
    one.step(e.BucketReady(ROUND, 0), 1.0)
    two = clone(one)
    for seq in range(one.member.shares[ROUND].ring.total):
        chunk = m.Chunk(ROUND, 1, seq, False)
        assert one.step(e.Received((1, 0), chunk), 2.0) == two.chunk(1, chunk, 2.0)
    assert one.member.shares[ROUND].state is two.member.shares[ROUND].state


def test_a_clone_of_a_rank_is_independent():
    rank, _ = leading()
    copy = clone(rank)
    rank.step(e.BucketReady(ROUND, 0), 1.0)
    rank.step(e.Measured(ROUND, (2.0,)), 2.0)
    assert rank.leader.run.state.name == "COMPLETE" and copy.leader.run.state.name == "RUNNING"
    assert of(Measure, copy.step(e.BucketReady(ROUND, 0), 1.0)) == [Measure(ROUND)]

"""Tests a leader's requests other than commits (closing a round, recovery and checkpoints), and its
timers."""

import pytest

from ftruntime.protocol import messages as m
from ftruntime.protocol import store
from ftruntime.protocol.advice import FREE_RETRIES, rest
from ftruntime.protocol.effects import Note, SetTimer
from ftruntime.protocol.head import Fate
from ftruntime.protocol.plan import Catcher
from ftruntime.protocol.record import Stance
from tests.tools.explore.copies import clone

from .builders import (
    after,
    closed,
    committed,
    everyone,
    head_at,
    head_of,
    held,
    job,
    life,
    lives,
    no,
    recovering,
    stored,
    succeeded,
    target,
    train_plan,
    word,
)
from .chair import CONFIG, HEAD, LOST, ROUND, Chair, chair

# -- closing -----------------------------------------------------------------------------------


def closes(c):
    return [x for x in c.requests(store.Read) if x.linearizable]


def test_any_leased_member_closes_a_round_after_the_close_timeout():
    c = chair("RUNNING")
    c.timer("close", ROUND - 1)
    assert closes(c) == []
    c.timer("close", ROUND)
    assert len(closes(c)) == 1
    c.answer(store.Read, store.View(HEAD, (), everyone(CONFIG)))
    (cas,) = c.requests(store.Cas)
    assert cas.head.fate(ROUND) is Fate.CLOSED


def test_a_step_that_failed_repeatedly_is_retried_only_after_a_delay():
    head = after(HEAD, closes=FREE_RETRIES)
    c = Chair(CONFIG, head)
    assert SetTimer("rest", ROUND, rest(CONFIG, head)) in c.timers()
    for other in everyone(CONFIG):
        c.hear(word(CONFIG, other, 2, ROUND, stance=Stance.NO))
    c.sealed(ROUND, False)
    assert c.leader.awaits("rest", ROUND) and closes(c) == []
    c.timer("rest", ROUND)
    assert not c.leader.awaits("rest", ROUND) and len(closes(c)) == 1


def test_an_idle_replica_checks_its_ranks_by_roll_call_and_restarts_if_one_hangs():
    c = chair("RUNNING")
    c.timer("renew", 0)
    assert c.asked(m.RollCall) == [], "they vote"
    c = Chair(CONFIG, head_of(CONFIG, train_plan(CONFIG, 2, lives(1, 2), (Catcher(life(0)),))), step=0)
    c.timer("renew", 0)
    (call,) = c.asked(m.RollCall)
    assert SetTimer("roll", call.order, CONFIG.timeouts.round) in c.timers()
    c.timer("renew", 0)
    assert c.asked(m.RollCall) == [], "one at a time"
    c.done(call.order)
    c.timer("roll", call.order)
    assert c.exits() == []
    c.timer("renew", 0)
    (call,) = c.asked(m.RollCall)
    c.timer("roll", call.order)
    assert [e.restart for e in c.exits()] == [True], "a rank that hangs is replaced with its replica"


def test_a_member_without_a_lease_closes_nothing():
    c = chair("RUNNING")
    c.lease(life(0), False)
    c.timer("close", ROUND)
    assert closes(c) == []


def test_a_commit_needs_no_lease():
    c = chair("RUNNING")
    c.lease(life(0), False)
    c.yes(ROUND)
    assert len(c.requests(store.Cas)) == 1


def beside_who_was_outrun(config):
    """Round 8 is the last one that replica 2, which fetches the state before step 3, may hold."""
    there = target(config, 3)
    head = head_of(config, train_plan(config, 6, lives(0, 1), (Catcher(life(2), there, lives(0)),)))
    return Chair(config, head, records=(word(config, life(2), 0, 8, fetching=there, outrun=1),))


@pytest.mark.parametrize("how", ["nearer", "late"])
def test_a_commit_waits_a_bounded_time_for_a_catcher_that_would_be_outrun(how):
    c = beside_who_was_outrun(CONFIG)
    c.yes(8)
    assert c.requests(store.Cas) == []
    assert SetTimer("late", 8, 2 * CONFIG.timeouts.chunk) in c.timers()
    if how == "late":
        c.timer("late", 8)
    else:
        c.hear(word(CONFIG, life(2), 4, 8, fetching=target(CONFIG, 4), outrun=1))
    assert len(c.requests(store.Cas)) == 1


def test_the_wait_for_an_outrun_catcher_ends_before_the_close_timeout():
    c = beside_who_was_outrun(job(timeouts={"chunk": 25, "round": 60, "close": 65}))
    c.yes(8)
    (late,) = [timer for timer in c.timers() if timer.name == "late"]
    assert 60 + late.after < 65


@pytest.mark.parametrize("trouble", [lambda c: c.no(8), lambda c: c.hear(no(CONFIG, life(1), 6, 8))])
def test_a_commit_does_not_wait_for_a_catcher_once_a_replica_gave_the_round_up(trouble):
    """Others might close it while it waits for who would be outrun."""
    c = beside_who_was_outrun(CONFIG)
    trouble(c)
    c.sealed(8, True)
    c.yes(8)
    assert c.state == "COMPLETE" and len(c.requests(store.Cas)) == 1


def test_a_replica_with_all_sums_commits_instead_of_closing():
    c = chair("COMPLETE")
    c.timer("close", ROUND)
    assert closes(c) == []


def test_recovery_proceeds_without_missing_replicas_after_the_grace_period():
    c = chair("DROPPING")
    asks = recovering(closed(HEAD))
    c.see(asks)
    c.done()
    c.answer(store.Read, store.View(asks, (word(CONFIG, life(0), 2, asks.round),), lives(0)))
    assert c.requests(store.Cas) == [] and "not-yet" in [what for what, *_ in c.notes()]
    c.timer("grace", asks.round)
    c.answer(store.Read, store.View(asks, (word(CONFIG, life(0), 2, asks.round),), lives(0)))
    (cas,) = c.requests(store.Cas)
    assert cas.head.plan.contributors == lives(0)


# -- checkpoints -------------------------------------------------------------------------------

KEEPING = job(checkpoint_every=3)


def applied(config, replica=0, step=2):
    """The replica has applied the round on ``step``."""
    head = head_at(config, step)
    c = Chair(config, head, replica=replica)
    c.yes(head.round)
    c.answer(store.Cas, store.CasDone(True, committed(config, head)))
    c.done()
    return c


@pytest.mark.parametrize(("replica", "writes"), [(0, False), (1, True), (2, False)])
def test_contributors_take_turns_writing_the_periodic_checkpoint(replica, writes):
    c = applied(KEEPING, replica)
    assert len(c.asked(m.WriteCheckpoint)) == writes
    if writes:
        assert c.asked(m.WriteCheckpoint) == [m.WriteCheckpoint(2, "step-3-L3")]


@pytest.mark.parametrize(("config", "step"), [(KEEPING, 1), (KEEPING, 3), (CONFIG, 2)])
def test_no_checkpoint_is_written_at_other_steps_or_when_disabled(config, step):
    assert all(applied(config, r, step).asked(m.WriteCheckpoint) == [] for r in range(3))


def recorded(c):
    return [x.head.checkpoints[-1] for x in c.requests(store.Cas) if x.head.checkpoints]


def test_a_checkpoint_is_recorded_when_all_ranks_have_written_it():
    c = applied(KEEPING, 1)
    assert recorded(c) == []
    c.done(2)
    (checkpoint,) = recorded(c)
    assert (checkpoint.name, checkpoint.step, checkpoint.lineage) == ("step-3-L3", 3, "L3")
    assert checkpoint.ledger == stored(KEEPING, 3).ledger
    known = after(committed(KEEPING, head_at(KEEPING, 2)), checkpoints=(checkpoint,))
    c.answer(store.Cas, store.CasDone(True, known))
    assert c.requests(store.Cas) == []


def test_a_failed_checkpoint_is_reported_and_no_longer_awaited():
    c = applied(KEEPING, 1)
    c.done(2, "rank 1: no space left on device")
    assert recorded(c) == [] and c.leader.saving.writing is None
    assert Note("unsaved", 5, "checkpoint step-3-L3: rank 1: no space left on device") in c.past + c.out


def test_writing_a_checkpoint_delays_no_round():
    c = applied(KEEPING, 1)
    assert c.run.round == 5
    c.yes(5)
    c.see(committed(KEEPING, committed(KEEPING, head_at(KEEPING, 2))))
    assert c.state == "APPLYING"


def test_a_checkpoint_of_a_rolled_back_state_is_not_recorded():
    c = applied(KEEPING, 1)
    head = committed(KEEPING, head_at(KEEPING, 2))
    cut = recovering(head, chain=head.chain[:-1])
    c.see(cut)
    c.done()
    c.done(2)
    assert recorded(c) == []
    c.see(
        after(cut, round=cut.round + 1, status=HEAD.status, plan=train_plan(KEEPING, 2, round=cut.round + 1))
    )
    assert not c.leader.saving.unlisted and recorded(c) == []


# -- timers that still mean something ----------------------------------------------------------


@pytest.mark.parametrize(
    ("state", "name", "tag", "awaited"),
    [
        ("RUNNING", "close", ROUND, True),
        ("RUNNING", "close", ROUND - 1, False),
        ("RUNNING", "grace", ROUND, True),
        ("RUNNING", "round", ROUND, True),
        ("RUNNING", "round", ROUND + 1, False),
        ("COMPLETE", "round", ROUND, False),
        ("SEALING", "silent", ROUND, True),
        ("RUNNING", "silent", ROUND, False),
        ("KEPT", "silent", ROUND, False),
        ("RUNNING", "late", ROUND, True),
        ("RUNNING", "late", ROUND + 1, False),
        ("APPLYING", "order", 1, True),
        ("APPLYING", "order", 2, False),
        ("RUNNING", "order", 1, False),
        ("RUNNING", "renew", 0, True),
        ("RUNNING", "poll", 0, True),
        ("RUNNING", "store", 999, False),
    ],
)
def test_awaits_tells_which_timers_matter_in_each_state(state, name, tag, awaited):
    assert chair(state).leader.awaits(name, tag) is awaited


def test_a_timer_that_fired_is_awaited_no_more():
    c = chair()
    c.timer("close", ROUND)
    assert not c.leader.awaits("close", ROUND)


def test_a_leader_that_has_exited_ignores_all_timers_and_events():
    c = chair("COMPLETE")
    c.see(succeeded(committed(CONFIG, HEAD), 0))
    assert [e.restart for e in c.exits()] == [False]
    assert c.down == [] and not c.leader.awaits("renew", 0) and not c.leader.awaits("poll", 0)
    c.see(closed(committed(CONFIG, HEAD)))
    c.yes(ROUND)
    assert c.out == [] and c.down == []


def test_a_clone_of_a_leader_is_independent():
    c = chair("RUNNING")
    copy = clone(c.leader)
    c.yes(ROUND)
    c.see(committed(CONFIG, HEAD))
    c.done()
    assert (copy.run.round, copy.run.state.name) == (ROUND, "RUNNING")
    assert copy.held == held(CONFIG, 2) and copy.session.client.head == HEAD
    assert LOST.accused == (2,)

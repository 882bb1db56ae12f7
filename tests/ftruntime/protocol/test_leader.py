"""Tests a contributor's round through the leader's public methods, covering each row of the table in
``run.py``."""

import pytest

from ftruntime.protocol import messages as m
from ftruntime.protocol import store
from ftruntime.protocol.effects import Exit, SetTimer
from ftruntime.protocol.head import Fate
from ftruntime.protocol.plan import Catcher
from ftruntime.protocol.record import Stance
from ftruntime.protocol.task import task_of

from .builders import (
    after,
    closed,
    committed,
    head_of,
    held,
    job,
    life,
    lives,
    no,
    recovering,
    target,
    train_plan,
    word,
)
from .chair import APPLY, CONFIG, DROP, HEAD, ROUND, WITHOUT_ORDER, Chair, chair

# -- begin -------------------------------------------------------------------------------------


def test_a_new_plan_is_sent_to_the_ranks_and_starts_the_round():
    c = chair()
    down, puts = c.first
    assert down == [m.Enlist(life(0)), m.Begin(HEAD.plan, task_of(HEAD.plan, life(0)))]
    assert c.run.plan == HEAD.plan
    assert len(puts) == 1, "it has said nothing before"


def test_a_round_begins_once():
    c = chair()
    c.see(after(HEAD))
    c.hear(word(CONFIG, life(1), 2, ROUND))
    assert c.down == []


def test_round_timeouts_start_when_the_leader_first_sees_the_round():
    c = Chair(CONFIG, HEAD)
    c.see(closed(HEAD, durations=HEAD.plan.durations.__class__(480.0)))
    c.done()
    assert SetTimer("round", ROUND + 1, 240.0) in c.out, "a replica gives up in proportion"
    c.see(recovering(closed(HEAD)))
    assert SetTimer("grace", ROUND + 2, CONFIG.timeouts.rollback_grace) in c.out
    assert not [t for t in c.timers() if t.name == "close"]


def test_the_first_round_waits_for_the_start_grace():
    head = after(head_of(CONFIG, train_plan(CONFIG, 0, round=1)))
    c = Chair(CONFIG, head)
    assert SetTimer("close", 1, CONFIG.timeouts.start_grace) in c.out


# -- RUNNING -----------------------------------------------------------------------------------


def test_a_yes_from_all_ranks_requests_the_commit():
    c = chair()
    c.yes(ROUND)
    assert c.state == "COMPLETE" and ("voted", ROUND, "yes") in c.notes()
    (cas,) = c.requests(store.Cas)
    assert cas.head.fate(ROUND) is Fate.COMMITTED and cas.head.by == life(0)
    assert c.down == [], "only the head decides"


@pytest.mark.parametrize(
    ("event", "reason"),
    [
        (lambda c: c.no(ROUND), "reset"),
        (lambda c: c.timer("round", ROUND), "the round has not ended in time"),
        (lambda c: c.hear(no(CONFIG, life(1), 2, ROUND)), "replica 1 has voted against the step"),
    ],
)
def test_a_failure_report_seals_the_round_at_every_rank(event, reason):
    c = chair()
    event(c)
    assert c.state == "SEALING" and c.asked(m.Seal) == c.down == [m.Seal(ROUND)]
    assert ("sealing", ROUND, reason) in c.notes()
    assert SetTimer("silent", ROUND, CONFIG.timeouts.seal) in c.timers()
    assert c.run.report.reason == reason
    assert c.puts() == [], "a report is no decision: nothing is said before it is known what is here"


@pytest.mark.parametrize(
    "event",
    [
        lambda c: c.no(ROUND - 1),
        lambda c: c.no(ROUND, None),
        lambda c: c.timer("round", ROUND - 1),
        lambda c: c.timer("silent", ROUND),
        lambda c: c.timer("late", ROUND + 1),
        lambda c: c.hear(no(CONFIG, life(1), 2, ROUND - 1)),
        lambda c: c.hear(no(CONFIG, life(0), 2, ROUND)),
        lambda c: c.hear(no(CONFIG, life(1, 9), 2, ROUND)),
        lambda c: c.sealed(ROUND, False),
    ],
)
def test_events_about_another_round_or_member_are_ignored(event):
    c = chair()
    event(c)
    assert c.state == "RUNNING" and c.down == []


def test_a_member_that_sends_zeros_counts_as_one_of_the_ring():
    zeros = job(catch_up={"window": 4, "mode": "zeros"})
    plan = train_plan(zeros, 2, lives(0, 1), (Catcher(life(2)),))
    c = Chair(zeros, head_of(zeros, plan))
    c.hear(no(zeros, life(2), 2, ROUND))
    assert c.state == "SEALING"


def test_a_no_vote_of_a_tapping_catcher_does_not_fail_the_round():
    c = Chair(CONFIG, head_of(CONFIG, train_plan(CONFIG, 2, lives(0, 1), (Catcher(life(2)),))))
    c.hear(no(CONFIG, life(2), 2, ROUND))
    assert c.state == "RUNNING"


# -- SEALING -----------------------------------------------------------------------------------


def test_a_sealed_replica_with_all_sums_keeps_them_and_votes_no():
    c = chair("SEALING")
    c.sealed(ROUND, True)
    assert c.state == "KEPT" and c.down == [] and ("sealed", ROUND, "kept") in c.notes()
    (record,) = c.puts()
    assert (record.stance, record.accuses, record.as_of) == (Stance.NO, (2,), ROUND)


def test_a_sealed_replica_that_lacks_a_bucket_drops_its_sums_and_its_no_is_final():
    c = chair("SEALING")
    c.sealed(ROUND, False)
    assert c.state == "DROPPED" and c.down == [m.Outcome(1, ROUND, DROP)]
    (record,) = c.puts()
    assert (record.stance, record.accuses, record.as_of, record.held.step) == (Stance.NO, (2,), ROUND, 2)
    c.done()
    c.yes(ROUND)
    assert c.state == "DROPPED" and c.requests(store.Cas) == []


def test_a_yes_during_a_seal_commits_once_the_seal_is_answered():
    c = chair("SEALING")
    c.yes(ROUND)
    assert c.state == "SEALING" and c.requests(store.Cas) == []
    c.sealed(ROUND, True)
    assert c.state == "COMPLETE" and len(c.requests(store.Cas)) == 1 and c.puts() == []


def test_a_second_no_does_not_seal_the_round_again():
    c = chair("SEALING")
    c.no(ROUND)
    c.timer("round", ROUND)
    c.hear(no(CONFIG, life(1), 2, ROUND))
    assert c.down == [] and c.timers() == []


def test_the_replica_exits_if_a_rank_does_not_answer_the_seal():
    c = chair("SEALING")
    c.timer("silent", ROUND - 1)
    assert c.exits() == []
    c.timer("silent", ROUND)
    assert c.exits() == [Exit(f"a rank did not answer the seal of round {ROUND}", True)]


# -- KEPT --------------------------------------------------------------------------------------


def test_a_later_yes_overwrites_the_no():
    c = chair("KEPT")
    c.yes(ROUND)
    assert c.state == "COMPLETE"
    (record,) = c.puts()
    assert (record.stance, record.accuses) == (Stance.YES, ())
    assert len(c.requests(store.Cas)) == 1


def test_a_no_vote_after_all_sums_are_kept_changes_nothing():
    c = chair("KEPT")
    c.no(ROUND)
    assert c.state == "KEPT" and c.down == []


# -- the head decides --------------------------------------------------------------------------


@pytest.mark.parametrize(("state", "scalars"), [("COMPLETE", (7.0,)), ("KEPT", (5.0,))])
def test_complete_sums_are_applied_when_the_head_shows_the_round_committed(state, scalars):
    """Schedules 4 and 5: whoever committed it, and whatever this replica said."""
    c = chair(state)
    c.see(committed(CONFIG, HEAD))
    assert c.state == "APPLYING" and c.down == [m.Outcome(1, ROUND, APPLY, scalars)]
    assert c.leader.held == held(CONFIG, 2), "only when every rank has"
    c.done()
    assert c.leader.held == held(CONFIG, 3) and ("apply", ROUND, "step 3") in c.notes()
    given_up = [m.Seal] if state == "KEPT" else []  # the new ring has the peer that it has just accused
    assert [type(x) for x in c.down] == [m.Begin, *given_up], "and only then the next plan"
    assert c.run.round == ROUND + 1


@pytest.mark.parametrize("state", WITHOUT_ORDER)
@pytest.mark.parametrize("after_it", [closed(HEAD), recovering(HEAD)])
def test_sums_are_dropped_when_the_head_shows_the_round_closed(state, after_it):
    c = chair(state)
    c.see(after_it)
    assert c.state == "DROPPING" and c.down == [m.Outcome(1, ROUND, DROP)]
    c.done()
    assert c.leader.held == held(CONFIG, 2)
    begun = [type(x) for x in c.down]
    assert begun == ([m.Begin] if after_it.status.name == "RUNNING" else [])


def test_dropped_sums_are_never_applied():
    """Schedule 17: it is a catcher, whatever the head says afterwards."""
    c = chair("DROPPED")
    c.done()
    c.see(committed(CONFIG, HEAD, train_plan(CONFIG, 3, lives(1, 2))))
    assert c.run is None and c.asked(m.Outcome) == []
    assert [type(x) for x in c.down] == [m.Begin]


def test_the_seal_is_answered_before_a_commit_is_carried_out():
    c = chair("SEALING")
    c.see(committed(CONFIG, HEAD))
    assert c.state == "SEALING" and c.down == []
    c.sealed(ROUND, True)
    assert c.state == "APPLYING" and c.down == [m.Outcome(1, ROUND, APPLY, (5.0,))]


def test_a_sealed_replica_that_lacks_a_bucket_drops_a_round_that_others_committed():
    c = chair("SEALING")
    c.see(committed(CONFIG, HEAD))
    c.sealed(ROUND, False)
    assert c.down == [m.Outcome(1, ROUND, DROP)]
    c.done()
    assert c.run is None and c.leader.held == held(CONFIG, 2)


def test_a_replica_waits_for_its_last_buckets_of_a_round_that_others_committed():
    """A neighbour serves them on."""
    c = chair("RUNNING")
    c.see(committed(CONFIG, HEAD))
    assert c.state == "RUNNING" and c.down == []
    assert SetTimer("late", ROUND, 2 * CONFIG.timeouts.chunk) in c.timers()
    c.see(after(committed(CONFIG, HEAD)))
    assert c.timers() == [], "once"
    c.yes(ROUND)
    assert c.state == "APPLYING" and c.requests(store.Cas) == []


def test_a_peers_no_on_a_committed_round_does_not_seal_it():
    c = chair("RUNNING")
    c.see(committed(CONFIG, HEAD))
    c.hear(no(CONFIG, life(1), 2, ROUND))
    assert c.state == "RUNNING" and c.down == []


def test_the_wait_for_the_buckets_of_a_committed_round_times_out():
    c = chair("RUNNING")
    c.see(committed(CONFIG, HEAD))
    c.timer("late", ROUND)
    assert c.state == "SEALING" and c.down == [m.Seal(ROUND)]


def test_a_recovering_head_seals_the_running_round_at_once():
    """Schedule 14: what it committed is carried out before anything is promised."""
    c = chair("RUNNING")
    c.see(recovering(committed(CONFIG, HEAD)))
    assert c.state == "SEALING"
    assert c.puts()[-1].as_of == ROUND
    c.sealed(ROUND, True)
    assert c.state == "APPLYING" and c.puts() == []
    c.done()
    assert c.said() == (ROUND + 2, "RUNNING", 3)


def test_a_leader_that_skips_several_heads_applies_its_round_and_declines_the_next():
    c = chair("COMPLETE")
    far = committed(CONFIG, committed(CONFIG, HEAD))
    c.see(far)
    assert c.down == [m.Outcome(1, ROUND, APPLY, (7.0,))]
    c.done()
    assert c.leader.held == held(CONFIG, 3)
    assert c.run is None, "it does not hold the base of the open round"
    assert c.puts()[-1].stance is Stance.NO


# -- one order at a time -----------------------------------------------------------------------


def test_the_next_order_waits_until_every_rank_has_carried_out_the_last():
    c = chair("APPLYING")
    c.see(closed(committed(CONFIG, HEAD)))
    c.see(recovering(closed(committed(CONFIG, HEAD))))
    assert c.down == []
    c.done(99)
    assert c.down == [] and c.state == "APPLYING"
    c.done()
    assert c.down == [] and c.leader.held.step == 3
    c.done()
    assert c.down == [], "an order is done once"


def test_orders_to_the_ranks_are_numbered():
    c = chair("DROPPING")
    c.done()
    c.see(closed(closed(HEAD)))
    assert c.down == [m.Outcome(2, ROUND + 1, DROP)]


def test_the_replica_exits_if_a_rank_does_not_carry_out_an_order():
    c = chair("APPLYING")
    assert SetTimer("order", 1, CONFIG.timeouts.round) in c.timers()
    c.timer("order", 2)
    assert c.exits() == []
    c.timer("order", 1)
    assert c.exits() == [Exit("a rank did not carry out order 1 (apply)", True, overdue=True)]
    c.done()
    c.timer("order", 1)
    assert c.exits() == []


# -- refused -----------------------------------------------------------------------------------


def test_a_contributor_that_lacks_the_base_state_votes_no_and_catches_up():
    """Schedule 7: a contributor whose state is not the base contributes nothing and says so."""
    c = Chair(CONFIG, HEAD, step=1)
    down, puts = c.first
    assert down == [m.Enlist(life(0))] and c.run is None
    assert [(r.stance, r.round, r.held.step) for r in puts] == [(Stance.NO, ROUND, 1)]
    assert ("refused", ROUND, "holds step 1, not step 2") in c.notes()
    c.see(after(HEAD))
    assert c.down == []
    catcher = Catcher(life(0), target(CONFIG, 2), lives(1), life(1))
    c.see(closed(HEAD, contributors=lives(1, 2), ranges=HEAD.plan.ranges[1:], catchers=(catcher,)))
    assert [type(x) for x in c.down] == [m.Begin, m.StartFetch]


def test_a_zombie_with_the_right_step_and_the_wrong_lineage_is_refused():
    """Schedule 11."""
    wrong = held(CONFIG, 2).__class__(2, "another", held(CONFIG, 2).ledger)
    c = Chair(CONFIG, HEAD, step=0)
    c.leader.held = wrong
    c.see(closed(HEAD))
    assert c.asked(m.Begin) == [] and c.said()[1] == "NO"

"""Tests a replica that is asked to leave: it exits between two steps, and never while others depend on it."""

import pytest

from ftruntime.protocol import messages as m
from ftruntime.protocol import store
from ftruntime.protocol.leader import Leader
from ftruntime.protocol.leaving import ENDED, TAKEN_OUT
from ftruntime.protocol.plan import Catcher, Kind
from ftruntime.protocol.planner import make_plan
from ftruntime.protocol.record import Need, Reason, SaveStatus
from ftruntime.protocol.steering import go_back
from ftruntime.protocol.timeline import with_listed

from .builders import (
    base,
    catch_up_plan,
    closed,
    committed,
    head_at,
    head_of,
    job,
    life,
    lives,
    nonce,
    recovering,
    said,
    train_plan,
    word,
)
from .chair import APPLY, CONFIG, HEAD, ROUND, Chair, chair

FIVE = job(replicas=5, min_replicas=3)
STEP = 6
READY = SaveStatus(need=Need(Reason.EXIT))


def planned(leaving, holders=(0, 1, 2, 3, 4)):
    head = head_of(FIVE, train_plan(FIVE, STEP, lives(*holders)))
    records = [word(FIVE, life(r), STEP, STEP + 1, leaving=r in leaving) for r in range(5)]
    return make_plan(FIVE, head, base(FIVE, STEP), lives(*holders), said(*records))


def test_a_leaving_replica_is_left_out_of_the_next_plan():
    plan = planned({3})
    assert (plan.kind, plan.contributors) == (Kind.TRAIN, lives(0, 1, 2, 4))
    assert plan.catchers == (), "nobody taps who goes"


def test_a_leaving_replica_stays_while_min_replicas_needs_it():
    plan = planned({2, 3, 4})
    assert plan.contributors == lives(0, 1, 2, 3, 4)


def leave(c):
    c._happens(c.leader.leave)


def test_a_leaving_contributor_records_its_request_and_finishes_its_round():
    c = chair()
    leave(c)
    (record,) = c.puts()
    assert record.leaving and not c.exits()
    c.yes(ROUND)
    assert not c.exits()
    without = train_plan(CONFIG, HEAD.plan.base.step + 1, lives(1, 2))
    c.see(committed(CONFIG, HEAD, without))
    assert c.asked(m.Outcome)[0].verdict is APPLY and not c.exits(), "what it voted for it applies"
    c.done()
    assert [(e.reason, e.restart) for e in c.exits()] == [(TAKEN_OUT, True)]


def test_a_leaving_replica_trains_on_while_the_next_plan_includes_it():
    c = chair()
    leave(c)
    c.yes(ROUND)
    c.see(committed(CONFIG, HEAD))
    c.done()
    assert not c.exits() and c.state == "RUNNING"


def test_a_leaving_replica_stays_while_catchers_need_its_state():
    behind = (Catcher(life(1), None, ()),)
    c = Chair(CONFIG, head_of(CONFIG, catch_up_plan(CONFIG, 3, behind)))
    leave(c)
    assert not c.exits()
    late = Chair(CONFIG, head_of(CONFIG, catch_up_plan(CONFIG, 3, behind)), step=1)
    leave(late)
    assert late.exits(), "of one that lags nobody wants anything"


def test_no_replica_leaves_during_a_rollback():
    c = Chair(CONFIG, recovering(HEAD))
    leave(c)
    assert not c.exits()


def test_a_replica_that_is_not_registered_yet_leaves_at_once():
    leader, out = Leader(CONFIG, 0, nonce(0), 0), []
    leader.session.start(0, out)
    leader.leave(out)
    assert any(getattr(effect, "reason", "") == TAKEN_OUT for effect in out)


def notice(c):
    c._happens(c.leader.notice)


def leaving(c, *replicas):
    """The watch shows that these say so."""
    for replica in replicas:
        c.hear(word(CONFIG, life(replica), HEAD.plan.base.step, ROUND, leaving=True, saving=READY))


def test_notice_to_some_replicas_makes_them_leave_without_a_checkpoint():
    c = chair()
    notice(c)
    leaving(c, 0, 1)
    assert not c.asked(m.WriteCheckpoint) and not c.exits()


def test_notice_to_all_replicas_saves_the_newest_state_before_they_exit():
    first, other = chair(), Chair(CONFIG, HEAD, replica=1)
    for c in (first, other):
        notice(c)
        leaving(c, 0, 1, 2)
    (written,) = first.asked(m.WriteCheckpoint)
    assert not other.asked(m.WriteCheckpoint), "one of them is enough"
    assert not first.exits() and not other.exits()
    first.done(written.order)
    (record,) = first.requests(store.Cas)
    assert record.head.checkpoints[-1].lineage == HEAD.end.lineage
    for c in (first, other):
        c.see(record.head)
        assert [(e.reason, e.restart) for e in c.exits()] == [
            (f"{ENDED}, and step 2 is saved (checkpoint {written.name})", True)
        ]


def test_a_step_committed_after_the_notice_is_saved_and_no_new_step_begins():
    c = chair("COMPLETE")
    notice(c)
    leaving(c, 0, 1, 2)
    assert not c.asked(m.WriteCheckpoint), "its commit is on the way"
    c.see(committed(CONFIG, HEAD))
    c.done()  # it applies
    (late,) = c.asked(m.WriteCheckpoint)
    assert late.name.startswith("step-3-") and not c.asked(m.Begin)


def test_no_step_is_committed_while_the_last_save_runs():
    c = chair()
    notice(c)
    leaving(c, 0, 1, 2)
    assert c.asked(m.WriteCheckpoint)
    c.yes(ROUND)
    assert not c.requests(store.Cas)


def test_replicas_stay_if_an_operator_asks_all_of_them_to_leave():
    c = chair()
    leave(c)
    leaving(c, 0, 1, 2)
    assert not c.asked(m.WriteCheckpoint) and not c.exits()


def test_notice_below_min_replicas_saves_the_newest_state():
    head = head_of(FIVE, catch_up_plan(FIVE, STEP, ()))
    c = Chair(FIVE, head, records=[word(FIVE, life(0), STEP, head.round)], leased=lives(0))
    notice(c)
    c.hear(c.puts()[0])
    (written,) = c.asked(m.WriteCheckpoint)
    assert not c.exits()
    c.done(written.order)
    c.see(c.requests(store.Cas)[0].head)
    assert [e.reason for e in c.exits()] == [f"{ENDED}, and step {STEP} is saved (checkpoint {written.name})"]


def stop(c):
    """A rank trains no more, and the store shows the leader its own record."""
    c._happens(c.leader.stopped)
    c.hear(c.puts()[-1])


def test_a_stopped_replica_whose_state_others_hold_is_dismissed_without_a_save():
    c = chair()
    stop(c)
    assert not c.asked(m.Dismiss), "the others have not shown that they are alive"
    c.see(closed(HEAD, contributors=lives(1, 2), ranges=HEAD.plan.ranges[1:]))
    assert c.asked(m.Dismiss) and not c.asked(m.WriteCheckpoint)
    assert c.puts()[-1].unsaved, "nobody must wait for its turn at saving"


def test_replicas_that_stop_together_save_before_they_are_dismissed():
    c = chair()
    stop(c)
    for replica in (1, 2):
        c.hear(word(CONFIG, life(replica), 2, ROUND, done=True, saving=READY))
    (written,) = c.asked(m.WriteCheckpoint)
    c.done(written.order)
    assert not c.asked(m.Dismiss)
    c.see(c.requests(store.Cas)[0].head)
    assert c.asked(m.Dismiss) and not c.exits()


def test_a_stopped_replica_saves_no_half_applied_update():
    c = chair("COMPLETE")
    c.see(committed(CONFIG, HEAD))
    stop(c)
    c._happens(lambda out: c.leader.timer("alone", 0, out))
    assert not c.asked(m.WriteCheckpoint)
    c.done()
    assert c.asked(m.WriteCheckpoint)[0].name.startswith("step-3-")


@pytest.mark.parametrize(("outcome", "step"), [("dropped", 2), ("applied", 3)])
def test_an_error_that_first_looks_like_a_break_is_saved_after_the_pending_order(outcome, step):
    """With ``save_last=False``, a loop that an exception has left first publishes that it will not save."""
    alone = job(replicas=1, min_replicas=1)
    head = head_at(alone, 2)
    c = Chair(alone, head)
    if outcome == "applied":
        c.yes(head.round)
    c.see(committed(alone, head) if outcome == "applied" else closed(head))
    c.leader.session.done = True
    c._happens(c.leader.pause, True)
    c.hear(c.leader.session.said)
    assert c.leader.session.said.unsaved
    c._happens(c.leader.stopped)
    assert not c.asked(m.Dismiss)
    c.done()
    assert c.asked(m.WriteCheckpoint)[0].name.startswith(f"step-{step}-")


def test_a_checkpoint_saved_without_the_store_is_adopted_unless_the_job_has_rolled_back():
    c = chair()
    notice(c)
    c._happens(lambda out: c.leader.timer("store", max(c.leader.session.client._calls), out))
    c.done(c.asked(m.WriteCheckpoint)[0].order)
    (saved,) = c.leader.saving.unlisted
    assert c.exits() and with_listed(CONFIG, HEAD, saved).stored(HEAD.end.lineage) == saved.checkpoint.name
    assert with_listed(CONFIG, go_back(HEAD, 0), saved) is None

"""Tests a replica whose script pauses for other work: the others do not wait for it, and it is not
restarted."""

from msgspec.structs import replace

from ftruntime.protocol import messages as m
from ftruntime.protocol.ending import PATIENCE
from ftruntime.protocol.plan import Kind
from ftruntime.protocol.planner import make_plan

from .builders import base, catch_up_plan, closed, head_of, life, lives, said, word
from .chair import CONFIG, HEAD, ROUND, Chair, chair


def pause(leader, paused=True):
    leader._happens(leader.leader.pause, paused)


def planned(paused):
    records = [word(CONFIG, life(r), 2, ROUND, paused=r in paused) for r in range(3)]
    return make_plan(CONFIG, HEAD, base(CONFIG, 2), lives(0, 1, 2), said(*records))


def test_a_paused_replica_neither_trains_nor_catches_up():
    plan = planned({1})
    assert (plan.contributors, plan.catchers) == (lives(0, 2), ())


def test_no_round_is_tried_while_all_replicas_pause():
    assert planned({0, 1, 2}).kind is Kind.CATCH_UP


def test_a_pausing_replica_gives_its_round_up_at_once_and_accuses_no_peer():
    leader = chair()
    pause(leader)
    assert leader.asked(m.Seal) == [m.Seal(ROUND)]
    leader.sealed(ROUND, complete=False)
    record = leader.leader.session.draft
    assert (record.paused, record.stance.name, record.accuses) == (True, "NO", ())


def test_a_paused_replica_declines_plans_until_it_resumes():
    leader = chair()
    pause(leader)
    leader.sealed(ROUND, complete=False)
    leader.done()
    leader.see(closed(HEAD))
    assert not leader.asked(m.Begin) and leader.leader.session.draft.stance.name == "NO"
    pause(leader, False)
    assert leader.asked(m.Begin) and not leader.leader.session.draft.paused


def test_an_orders_timeout_is_suspended_during_a_pause_and_restarts_after_it():
    leader = chair("APPLYING")
    order = leader.leader._next_order
    for paused in (True, True, False):
        pause(leader, paused)
        leader.timer("order", order)
        assert not leader.exits() and "order" in [timer.name for timer in leader.timers()]
    leader.timer("order", order)
    assert leader.exits()


def test_the_last_state_is_kept_for_a_paused_replica_without_a_time_limit():
    final = replace(head_of(CONFIG, catch_up_plan(CONFIG, 2)), until=2)
    records = [word(CONFIG, life(r), 2, final.round) for r in (0, 2)]
    records.append(word(CONFIG, life(1), 1, 2, paused=True))
    leader = Chair(CONFIG, final, records=records, until=2)
    for tag in range(1, 3 * PATIENCE):
        leader.timer("linger", tag)
        assert not leader.asked(m.Finish)
    leader.hear(word(CONFIG, life(1), 2, final.round))
    assert leader.asked(m.Finish)

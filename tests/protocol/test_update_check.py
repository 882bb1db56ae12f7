"""Leaders compare the settings of their coming update, and those that differ from the job's exit."""

from __future__ import annotations

from itertools import permutations

from ftruntime.protocol.effects import Exit, Send
from ftruntime.protocol.update_check import UpdateCheck

from .builders import job, life, lives, train_plan

CONFIG = job()
STEP = 4


def exits(rates, seniors, order):
    """Return the reasons of the replicas that exit. The ``seniors`` have trained an earlier step."""
    checks = [UpdateCheck() for _ in rates]
    members = lives(*range(len(rates)))
    for replica in seniors:
        checks[replica].announce(life(replica), train_plan(CONFIG, STEP - 1, lives(*seniors)), (), [])
    found = {}

    def carry_out(replica, effects):
        for effect in effects:
            if isinstance(effect, Exit):
                assert not effect.restart
                found[replica] = effect.reason
            else:
                checks[effect.to[0]].heard(effect.message, out := [])
                carry_out(effect.to[0], out)

    for replica in order:
        plan = train_plan(CONFIG, STEP, members)
        checks[replica].announce(life(replica), plan, (("lr", rates[replica]),), out := [])
        carry_out(replica, out)
    return found


def in_any_order(rates, seniors=()):
    first, *others = (exits(rates, seniors, order) for order in permutations(range(len(rates))))
    assert all(other == first for other in others)
    return first


def test_equal_settings_stop_nobody():
    assert in_any_order(["0.1"] * 3, seniors=[1]) == {}


def test_a_newcomer_with_another_rate_exits_and_names_both():
    ((replica, reason),) = in_any_order(["0.2", "0.1"], seniors=[1]).items()
    assert replica == 0 and "lr is 0.2 here and 0.1 in replica 1" in reason


def test_a_majority_of_newcomers_does_not_outvote_the_replica_that_trained_before():
    assert in_any_order(["0.2", "0.2", "0.1"], seniors=[2]).keys() == {0, 1}


def test_among_replicas_that_began_together_the_majority_and_then_the_first_stays():
    assert in_any_order(["0.2", "0.1", "0.1"]).keys() == {0}
    assert in_any_order(["0.2", "0.1"]).keys() == {1}


def test_a_replica_that_keeps_its_gradients_answers_one_that_joins_the_retry():
    senior, newcomer = UpdateCheck(), UpdateCheck()
    senior.announce(life(0), train_plan(CONFIG, STEP, lives(0, 2)), (("lr", "0.1"),), [])
    retry = train_plan(CONFIG, STEP, lives(0, 1), round=99)
    newcomer.announce(life(1), retry, (("lr", "0.2"),), sent := [])
    senior.heard(sent[0].message, answers := [])
    assert [type(effect) for effect in answers] == [Send]
    newcomer.heard(answers[0].message, verdict := [])
    assert [type(effect) for effect in verdict] == [Exit]

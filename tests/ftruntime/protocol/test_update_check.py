"""Leaders compare the settings of their coming update: those that differ exit before any commit."""

from itertools import permutations

from ftruntime.protocol import store
from ftruntime.protocol.effects import Exit, Send
from ftruntime.protocol.messages import UpdateSettings
from ftruntime.protocol.record import Stance
from ftruntime.protocol.update_check import UpdateCheck

from .builders import job, life, lives, train_plan
from .chair import HEAD, ROUND, chair

CONFIG = job()
STEP = 4


class Leaders:
    """One check for each of ``rates``. The ``seniors`` have trained an earlier step, and messages between the
    pairs in ``cut`` are lost."""

    def __init__(self, rates, seniors=(), order=None, cut=()):
        config = job(replicas=max(3, len(rates)))
        self.checks = [UpdateCheck() for _ in rates]
        self.plan = train_plan(config, STEP, lives(*range(len(rates))))
        self.cut = cut
        self.exits = {}
        self.sent = []
        for replica in seniors:
            self.checks[replica].announce(life(replica), train_plan(config, STEP - 1, lives(*seniors)), ())
        for replica in order or range(len(rates)):
            self.checks[replica].announce(life(replica), self.plan, (("lr", rates[replica]),))
            self.review(replica, [])

    def review(self, replica, effects):
        self.checks[replica].review(self.plan, effects)
        for effect in effects:
            if isinstance(effect, Exit):
                assert not effect.restart
                self.exits[replica] = effect.reason
            elif {replica, effect.to[0]} not in self.cut:
                self.sent.append((replica, effect.to[0]))
                self.checks[effect.to[0]].heard(effect.message)
                self.review(effect.to[0], [])

    def poll(self):
        for replica, check in enumerate(self.checks):
            check.repeat(self.plan, effects := [])
            self.review(replica, effects)

    @property
    def may_commit(self):
        return [not check.blocks(self.plan) for check in self.checks]


def in_any_order(rates, seniors=()):
    """Return the reasons of the replicas that exit."""
    first, *others = (Leaders(rates, seniors, order) for order in permutations(range(len(rates))))
    for one in (first, *others):
        assert one.exits == first.exits and one.may_commit == [not first.exits] * len(rates)
    return first.exits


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


def test_lost_settings_block_the_commit_until_they_are_sent_again():
    leaders = Leaders(["0.1", "0.1"], cut=[{0, 1}])
    assert leaders.may_commit == [False, False]
    leaders.cut = ()
    leaders.poll()
    assert any(leaders.may_commit)


def test_equal_settings_go_twice_round_the_ring_and_nowhere_else():
    for order in permutations(range(4)):
        assert Leaders(["0.1"] * 4, order=order).sent == [(0, 1), (1, 2), (2, 3), (3, 0), (0, 1), (1, 2)]


def test_nobody_may_commit_while_one_contributor_has_not_told_its_settings():
    for silent in range(4):
        leaders = Leaders(["0.1"] * 4, order=[replica for replica in range(4) if replica != silent])
        leaders.poll()
        assert leaders.may_commit == [replica == silent for replica in range(4)]  # it has nothing to commit


def test_an_agreement_does_not_hold_for_a_retry_with_other_contributors():
    leaders = Leaders(["0.1"] * 2)
    retry = train_plan(CONFIG, STEP, lives(0, 1, 2), round=99, lineage_after="another")
    assert all(check.blocks(retry) for check in leaders.checks)


def test_leaders_commit_after_a_poll_if_a_link_of_the_ring_is_cut():
    leaders = Leaders(["0.1"] * 4, cut=[{0, 1}])
    assert not any(leaders.may_commit)
    leaders.poll()
    assert any(leaders.may_commit)


def test_a_replica_that_keeps_its_gradients_tells_one_that_joins_the_retry():
    senior = UpdateCheck()
    senior.announce(life(0), train_plan(CONFIG, STEP, lives(0)), (("lr", "0.1"),))
    senior.review(train_plan(CONFIG, STEP, lives(0, 1), round=99), sent := [])
    assert [(type(effect), effect.to) for effect in sent] == [(Send, (1, 0))]


def complete_leader(*rates):
    """A leader with the rate 0.1 that has all yes votes, after it has heard the ``rates`` of its peers."""
    made = chair()
    made._happens(made.leader.update_known, HEAD.plan, (("lr", "0.1"),))
    for peer, rate in enumerate(rates, 1):
        hear(made, peer, rate)
    made.yes(ROUND)
    return made


def hear(made, peer, rate):
    message = UpdateSettings(HEAD.plan.base.lineage, life(peer), ROUND, (("lr", rate),))
    made._happens(made.leader.update_heard, message)


def test_a_leader_commits_only_once_all_contributors_have_sent_equal_settings():
    made = complete_leader("0.1")
    assert not made.requests(store.Cas)
    hear(made, 2, "0.1")
    assert made.requests(store.Cas)[0].head.end.round == ROUND


def test_a_leader_whose_peer_differs_does_not_commit_and_says_that_it_is_done():
    made = complete_leader("0.1", "0.2")
    assert not made.requests(store.Cas) and not made.exits()
    assert [record.stance for record in made.puts()] == [Stance.YES]

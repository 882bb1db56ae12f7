"""Tests which accused replicas are excluded from plans, and for how many rounds."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftruntime.protocol.blame import (
    FORGET,
    MAX_STRIKES,
    accusations,
    blamed,
    culprits,
    punish,
    quarrels,
    reconsider,
)
from ftruntime.protocol.head import Penalty
from ftruntime.protocol.record import Stance

from .builders import job, life, no, word

CONFIG = job()


def who(**accused):
    """who(a=[1]) is: replica 0 accuses replica 1."""
    return {ord(key) - ord("a"): frozenset(peers) for key, peers in accused.items()}


@pytest.mark.parametrize(
    ("accused_by", "guilty"),
    [
        ({}, set()),
        (who(a=[1]), {1}),
        (who(a=[1, 2]), {1, 2}),
        (who(a=[1], b=[0]), {1}),  # each other, one accuser each: the higher id
        (who(b=[0], a=[1], c=[0]), {0}),  # each other: the one with more accusers
        (who(b=[0], a=[1], c=[1]), {1}),
        (who(a=[1], b=[2]), {2}),  # 1 is excused: it passes on a stall that it suffers
        (who(a=[1], b=[2], c=[3]), {3}),
        (who(a=[1], b=[2], c=[0]), {2}),  # a ring of accusations: the same rule picks one of all
        (who(a=[1], b=[2], c=[0], d=[0]), {0}),
        (who(a=[1], c=[3]), {1, 3}),
        (who(a=[1], b=[0], c=[3]), {1, 3}),
        (who(a=[1], b=[0, 2]), {1, 2}),
    ],
)
def test_accusations_blame_the_expected_replicas(accused_by, guilty):
    assert blamed(accused_by) == guilty


ACCUSED = st.dictionaries(
    st.integers(0, 4), st.frozensets(st.integers(0, 4), min_size=1, max_size=3), max_size=5
).map(lambda d: {r: a - {r} for r, a in d.items() if a - {r}})


@given(ACCUSED, st.randoms())
def test_only_accused_replicas_are_blamed_whatever_the_order_of_accusations(accused_by, chance):
    guilty = blamed(accused_by)
    assert bool(guilty) == bool(accused_by)
    assert guilty <= {peer for accused in accused_by.values() for peer in accused}
    shuffled = list(accused_by.items())
    chance.shuffle(shuffled)
    assert blamed(dict(shuffled)) == guilty


@given(st.sets(st.integers(0, 9), min_size=2, max_size=2), st.sets(st.integers(10, 19)))
def test_one_of_two_replicas_that_accuse_each_other_is_blamed(pair, others):
    a, b = pair
    accused_by = {a: frozenset({b}), b: frozenset({a})}
    assert blamed(accused_by) == {max(pair)}
    for other in others:
        accused_by[other] = frozenset({min(pair)})
    assert blamed(accused_by) == ({min(pair)} if others else {max(pair)})


def test_accusations_count_only_from_members_that_voted_no_in_this_round():
    records = [
        no(CONFIG, life(0), 1, 3, accuses=(1, 2)),
        no(CONFIG, life(1), 1, 2, accuses=(2,)),  # of another round
        word(CONFIG, life(2), 1, 3, accuses=(0,), stance=Stance.YES),
    ]
    assert accusations(records, 3) == {0: frozenset({1, 2})}


def test_a_replicas_accusation_of_itself_is_ignored():
    assert accusations([no(CONFIG, life(0), 1, 3, accuses=(0, 1))], 3) == {0: frozenset({1})}
    assert accusations([no(CONFIG, life(0), 1, 3)], 3) == {}


def test_each_strike_doubles_the_penalty_up_to_a_limit():
    penalties, waits = (), []
    for round in range(10, 20):
        penalties = punish(penalties, [life(1)], round)
        waits.append(penalties[0].until - round)
    assert waits == [2, 4, 8, 16, 32, 64, 64, 64, 64, 64]
    assert penalties[0].strikes == MAX_STRIKES == 6


def test_the_strikes_of_an_expired_penalty_are_remembered_for_some_rounds():
    once = punish((), [life(1)], 10)
    assert once == (Penalty(life(1), 12, 1),)
    assert punish(once, [], 12 + FORGET - 1) == once
    assert punish(once, [], 12 + FORGET) == ()
    assert punish(once, [life(1)], 12 + FORGET - 1)[0].strikes == 2
    assert punish(once, [life(1)], 12 + FORGET)[0].strikes == 1


def test_penalties_apply_to_one_incarnation_and_are_sorted():
    found = punish((Penalty(life(2), 20, 3),), [life(1, 2), life(0), life(1)], 10)
    assert found == (
        Penalty(life(0), 12, 1),
        Penalty(life(1), 12, 1),
        Penalty(life(1, 2), 12, 1),
        Penalty(life(2), 20, 3),
    )


ALL = frozenset(range(12))


def test_a_replica_that_accuses_a_second_neighbour_is_blamed_itself():
    """0 is cut off from all others: it accuses a neighbour, then the next, and is heard first each time."""
    assert culprits(who(a=[1], l=[0]), (), ALL) == {1}, "one word does not tell who hangs from who is cut off"
    known = quarrels((), who(a=[1], l=[0]), ALL)
    assert known == ((0, 1), (0, 11))
    assert culprits(who(a=[11]), known, ALL) == {0}


def test_earlier_accusations_against_a_replica_that_is_gone_are_dropped():
    known = quarrels((), who(a=[1]), ALL)
    assert quarrels(known, {}, ALL - {1}) == ()
    assert culprits(who(a=[11]), known, ALL - {1}) == {11}, "its first neighbour did hang, and has died since"


def test_earlier_accusations_alone_exclude_no_replica():
    assert culprits({}, ((0, 1), (0, 2)), ALL) == frozenset()


@given(st.sets(st.integers(0, 11), min_size=1, max_size=4))
def test_two_groups_that_cannot_communicate_are_separated_by_blame(small):
    """Each failed round tells of the pairs at the borders of the groups in the ring, until one is out."""
    known, out = (), frozenset()
    for _ in range(40):
        ring = sorted(ALL - out)
        pairs = [(one, ring[i - 1]) for i, one in enumerate(ring)]
        accused_by = {one: frozenset({left}) for one, left in pairs if (one in small) != (left in small)}
        if not accused_by:
            break
        out = culprits(accused_by, known, ALL)
        known = quarrels(known, accused_by, ALL)
    assert not accused_by and len(ring) >= 6 and not small & set(ring), "the larger group, or most of it"


def test_penalties_are_corrected_when_later_rounds_show_another_culprit():
    before = (Penalty(life(0), 12, 1), Penalty(life(1), 14, 2), Penalty(life(2), 20, 3))
    after = reconsider(before, {0}, ((0, 1),), 11)
    assert after == (Penalty(life(0), 13, 1), Penalty(life(1), 12, 2), Penalty(life(2), 20, 3))

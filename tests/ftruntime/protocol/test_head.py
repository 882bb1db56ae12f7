"""Tests what a head says about the fate of a plan, and which earlier heads it descends from."""

import msgspec
import pytest

from ftruntime.protocol.head import TRAIL, Fate, Status, descends, successor
from ftruntime.protocol.registry import genesis

from .builders import closed, committed, head_at, job

CONFIG = job()
HEAD = head_at(CONFIG, 3)


def test_only_the_heads_own_plan_of_the_current_round_is_open() -> None:
    """A store that came back older opened the round again, with another plan."""
    other = msgspec.structs.replace(HEAD.plan, lineage_after="another")
    assert HEAD.fate_of(HEAD.plan) is Fate.OPEN
    assert HEAD.fate_of(other) is Fate.CLOSED


@pytest.mark.parametrize(
    ("later", "fate"), [(committed(CONFIG, HEAD), Fate.COMMITTED), (closed(HEAD), Fate.CLOSED)]
)
def test_the_fate_of_an_ended_plan_is_read_from_the_chain(later, fate) -> None:
    assert later.fate_of(HEAD.plan) is fate


def test_a_plan_is_closed_if_another_plan_of_its_round_was_committed() -> None:
    other = msgspec.structs.replace(HEAD.plan, lineage_after="another")
    assert committed(CONFIG, HEAD).fate_of(other) is Fate.CLOSED


def test_a_plan_of_a_round_later_than_the_head_counts_as_closed() -> None:
    """It was made on a branch that is gone; no head that follows will open just this one."""
    assert HEAD.fate_of(msgspec.structs.replace(HEAD.plan, round=HEAD.round + 5)) is Fate.CLOSED


def test_a_head_descends_only_from_its_predecessors() -> None:
    first = genesis(CONFIG)
    ours, theirs = successor(first, closes=1), successor(first, closes=2)
    assert descends(successor(ours), ours) and descends(ours, first) and descends(ours, ours)
    assert not descends(successor(theirs), ours) and not descends(theirs, ours)


def test_a_head_older_than_the_trail_is_assumed_to_be_an_ancestor() -> None:
    first = head = genesis(CONFIG)
    for _ in range(TRAIL):
        head = successor(head)
    assert head.trail is not None and len(head.trail) == TRAIL
    assert descends(successor(head), first)


def test_a_head_of_a_later_epoch_descends_from_every_earlier_head() -> None:
    first = genesis(CONFIG)
    rebuilt = successor(successor(first, closes=2), epoch=2, status=Status.RECOVERING)
    assert descends(rebuilt, successor(first, closes=1))


def test_heads_without_trails_cannot_distinguish_branches() -> None:
    first = genesis(job(trail=False))
    assert first.trail is None and successor(first).trail is None
    assert descends(successor(first, closes=2), successor(first, closes=1))

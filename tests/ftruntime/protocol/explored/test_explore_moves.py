"""Partitions, zombies, lost stores and early closes in explored jobs, and long random orders of events."""

import pytest

from ftruntime.protocol import register
from ftruntime.protocol import store as s
from ftruntime.protocol.client import StoreClient
from tests.tools.explore import Bounds, explore, walk

NOTHING = {"crashes": 0, "lost_answers": 0, "timers": 0, "rounds": 1}


def bounds(**more):
    return Bounds(**{**NOTHING, **more})


def test_an_early_close_causes_no_violation_in_any_event_order():
    report = explore(bounds(closes=1, rounds=0))
    assert report.violation is None, report.text()
    assert report.complete and report.beyond > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "more",
    [
        {"partitions": 1},
        {"zombies": 1},
        {"losses": 1, "older": 1},
        {"checkpoint_every": 1, "crashes": 1},
        {"start": "lagging", "crashes": 1},
        {"start": "cut", "crashes": 1},
        {"start": "abandoned"},
        {"start": "succeeded"},
    ],
    ids=str,
)
def test_every_kind_of_move_has_no_violation_within_the_explored_bound(more):
    report = explore(bounds(**more, max_states=1500))
    assert report.violation is None, report.text()
    assert report.states >= 1500


@pytest.mark.slow
@pytest.mark.parametrize(
    "more",
    [
        {"losses": 2, "older": 2, "crashes": 1, "restarts": 1},
        {"zombies": 1, "lapses": 1, "replicas": 3},
        {"partitions": 1, "crashes": 1, "ranks": 2, "timers": 1},
        {"partitions": 2, "buckets": 2, "start": "returning", "closes": 1},
    ],
    ids=str,
)
def test_long_random_orders_end_with_a_commit_by_all(more):
    report = walk(bounds(**more, rounds=3), 6, seed=1)
    assert report.violation is None, report.text()
    assert report.walks == report.continued == 6 and report.complete


def test_one_seed_gives_the_same_orders():
    first, again, other = (walk(bounds(crashes=1), 3, seed) for seed in (1, 1, 2))
    assert (first.states, first.transitions) == (again.states, again.transitions)
    assert (first.states, first.transitions) != (other.states, other.transitions)


# -- what they found -----------------------------------------------------------------------------------


def test_exploration_catches_a_store_that_accepts_a_cas_for_a_lost_head(monkeypatch):
    """Taken by its number alone, it would write into a store that was suspended."""
    job = bounds(losses=1, older=2, rounds=1, max_states=2000)
    monkeypatch.setattr(register, "follows", lambda head, stands: True)
    assert "while LOST" in walk(job, 40, seed=2).violation.invariant


@pytest.mark.slow
def test_exploration_catches_a_client_that_discards_a_read_overtaken_by_the_watch(monkeypatch):
    """Thrown away, it would leave a leader that begins while others write without what it has not seen."""
    job = bounds(crashes=1, restarts=1, lapses=1, partitions=1, timers=1, rounds=3, max_states=4000)
    take = StoreClient._take

    def all_or_nothing(client: StoreClient, view: s.View, sent: int) -> None:
        if sent == client._news:
            take(client, view, sent)

    monkeypatch.setattr(StoreClient, "_take", all_or_nothing)
    # About one walk in a thousand has that order, so a change of the explorer's moves needs a new seed.
    assert "wrong about records or leases" in walk(job, 60, seed=46).violation.invariant

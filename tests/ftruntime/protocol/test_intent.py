"""Tests intents, the changes that a leader wants to make to the head, against the newest head that it has
seen."""

import pytest

from ftruntime.protocol import store
from ftruntime.protocol.advance import Next, NotYet, Settled
from ftruntime.protocol.advice import should_close
from ftruntime.protocol.client import StoreClient
from ftruntime.protocol.head import Fate, Status, Written
from ftruntime.protocol.intent import Intent, Want, evaluate

from .builders import committed, everyone, head_at, job, life, recovering, stored, word

CONFIG = job()
HEAD = head_at(CONFIG, 2)
ASKS = recovering(HEAD)


def seen(*heads):
    client = StoreClient(2.0)
    for head in heads:
        client.watched(store.HeadChanged(head), [])
    for member in everyone(CONFIG):
        client.watched(store.RecordChanged(word(CONFIG, member, 2, ASKS.round)), [])
        client.watched(store.LeaseChanged(member, True), [])
    return client


@pytest.mark.parametrize("want", list(Want))
def test_an_intent_waits_until_a_head_has_been_seen(want):
    intent = Intent(want, 4, checkpoint=Written(stored(CONFIG, 2)))
    assert evaluate(CONFIG, seen(), intent, life(1)) == NotYet("no head has been seen")


@pytest.mark.parametrize(
    ("head", "intent", "round", "status", "fate"),
    [
        (HEAD, Intent(Want.COMMIT, 4), 5, Status.RUNNING, Fate.COMMITTED),
        (HEAD, Intent(Want.CLOSE, 4), 5, Status.RUNNING, Fate.CLOSED),
        (ASKS, Intent(Want.RECOVER, 5), 6, Status.RUNNING, Fate.CLOSED),
        (
            HEAD,
            Intent(Want.CHECKPOINT, 4, checkpoint=Written(stored(CONFIG, 2))),
            4,
            Status.RUNNING,
            Fate.OPEN,
        ),
    ],
)
def test_each_kind_of_intent_produces_the_expected_next_head(head, intent, round, status, fate):
    result = evaluate(CONFIG, seen(head), intent, life(1))
    assert isinstance(result, Next) and result.head.by == life(1)
    assert (result.head.round, result.head.status, result.head.fate(4)) == (round, status, fate)
    assert (stored(CONFIG, 2) in result.head.checkpoints) is (intent.want is Want.CHECKPOINT)


@pytest.mark.parametrize("want", [Want.COMMIT, Want.CLOSE])
def test_an_intent_applies_to_its_own_round_even_against_a_later_head(want):
    """Schedule 16."""
    result = evaluate(CONFIG, seen(HEAD, committed(CONFIG, HEAD)), Intent(want, 4), life(1))
    assert result == Settled(Fate.COMMITTED)


def test_a_recover_intent_proceeds_without_absent_replicas_only_with_grace_over():
    client = seen(ASKS)
    client.watched(store.LeaseChanged(life(0), False), [])
    assert isinstance(evaluate(CONFIG, client, Intent(Want.RECOVER, 5), life(1)), NotYet)
    assert isinstance(evaluate(CONFIG, client, Intent(Want.RECOVER, 5, grace_over=True), life(1)), Next)


def test_only_a_commit_needs_no_fresh_read_of_the_store():
    assert {w for w in Want if Intent(w, 4).fresh} == {Want.CLOSE, Want.RECOVER}


def test_an_early_close_is_decided_on_a_fresh_read_and_not_on_watch_events():
    """Who has just begun to watch knows of no lease yet, and takes all contributors for gone."""
    client = StoreClient(2.0)
    client.watched(store.HeadChanged(HEAD), [])
    early = Intent(Want.CLOSE, HEAD.round, waited=False)
    assert should_close(CONFIG, HEAD, life(1), client.members, waited=False)
    assert isinstance(evaluate(CONFIG, client, early, life(1), seen(HEAD).members), NotYet)
    late = Intent(Want.CLOSE, HEAD.round, waited=True)
    assert isinstance(evaluate(CONFIG, client, late, life(1), seen(HEAD).members), Next)

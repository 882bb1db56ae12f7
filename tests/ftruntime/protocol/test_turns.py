"""One leader commits a step, and what a step costs grows no faster than the number of replicas."""

import sys
from collections import Counter

import pytest

from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol import store

from .builders import job, life, no
from .chair import HEAD, ROUND, Chair
from .healthy_job import HealthyJob

CONFIG = job(commit_wait=0.5)


def complete(replica):
    made = Chair(CONFIG, HEAD, replica=replica)
    made.yes(ROUND)
    return made


def test_only_the_last_contributor_commits_at_once():
    assert [len(complete(replica).requests()) for replica in range(3)] == [0, 0, 1]


@pytest.mark.parametrize(
    "happens",
    [
        lambda made: made.timer("turn", ROUND),
        lambda made: made.lease(life(2), False),
        lambda made: made.hear(no(CONFIG, life(2), 2, ROUND)),
    ],
    ids=["silent", "gone", "says no"],
)
def test_another_leader_steps_in_for_the_last(happens):
    made = complete(0)
    assert made.timers() == [f.SetTimer("turn", ROUND, 0.5)]
    happens(made)
    assert [cas.head.end.round for cas in made.requests(store.Cas)] == [ROUND]


@pytest.mark.parametrize("replicas", [2, 3, 16])
def test_a_step_takes_one_request_to_the_store_and_two_messages_a_leader(replicas):
    healthy = HealthyJob(replicas)
    healthy.step()
    assert healthy.step() == {"Cas": 1, "Send": 2 * replicas - 2}


def calls_of_a_leader(replicas):
    healthy = HealthyJob(replicas)
    healthy.step()
    kinds = Counter()
    sys.setprofile(lambda frame, kind, argument: kinds.update([kind]))
    try:
        healthy.step()
    finally:
        sys.setprofile(None)
    return kinds["call"] / replicas


def test_the_calls_of_a_leader_grow_no_faster_than_the_replicas():
    assert calls_of_a_leader(24) < 4 * calls_of_a_leader(6)


def test_the_chain_of_a_healthy_job_does_not_grow_after_a_replica_has_written_its_record():
    healthy = HealthyJob(3)
    for step in range(40):
        if step == 5:
            session = healthy.ranks[1].leader.session
            healthy.register.put(session.draft)
            healthy.queue.extend((to, e.Watched(store.RecordChanged(session.draft))) for to in range(3))
        healthy.step()
    assert len(healthy.register.head.chain) == 10


def test_the_chain_of_a_healthy_job_keeps_only_the_checkpoints_among_older_commits():
    healthy = HealthyJob(3, checkpoint_every=10)
    for _ in range(55):
        healthy.step()
    assert [commit.step for commit in healthy.register.head.chain] == [0, 30, 40, *range(47, 56)]

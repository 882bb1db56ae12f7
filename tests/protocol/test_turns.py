"""One leader commits a step, and what a step costs grows no faster than the number of replicas."""

from __future__ import annotations

import sys
from collections import Counter, deque

import pytest

from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol import store
from ftruntime.protocol.config import Ftar, JobConfig
from ftruntime.protocol.rank import Rank
from ftruntime.protocol.register import Register

from .builders import job, life, no
from .chair import HEAD, ROUND, Chair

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


class HealthyJob:
    """Leaders with external sums, whose devices and store answer at once."""

    def __init__(self, replicas, **settings):
        config = JobConfig(replicas, 1, ftar=Ftar(buckets=(64,), sums="ftar"), **settings)
        self.ranks = [Rank(config, replica, 0, nonce=f"n{replica}") for replica in range(replicas)]
        self.register = Register()
        self.queue = deque((replica, e.Started(0)) for replica in range(replicas))
        self.counts = Counter()
        self.drain()

    def step(self):
        """Train one step, and return what was counted in it."""
        self.counts.clear()
        round = self.register.head.round
        for event in (e.BucketReady(round, 0), e.Summed(round, True)):
            self.queue.extend((replica, event) for replica in range(len(self.ranks)))
        self.drain()
        assert self.register.head.end.round == round
        return self.counts

    def drain(self):
        while self.queue:
            replica, event = self.queue.popleft()
            for effect in self.ranks[replica].step(event, 0.0):
                self.queue.extend(self.answers(replica, effect))

    def answers(self, replica, effect):
        match effect:
            case f.StoreCall(call, request):
                self.counts[type(request).__name__] += 1
                yield replica, e.StoreAnswer(call, self.register.execute(request, 0.0))
                changes, self.register.changes = self.register.changes, []
                yield from ((to, e.Watched(change)) for change in changes for to in range(len(self.ranks)))
            case f.Send(to, message):
                self.counts["Send"] += 1
                yield to[0], e.Received((replica, 0), message)
            case f.WarmUp():
                yield replica, e.Warm()
            case f.Launch(plan):
                yield replica, e.UpdateKnown(plan, (("lr", "3e-4"),))
            case f.Measure(round):
                yield replica, e.Measured(round, (2.0,))
            case f.Apply(plan):
                yield replica, e.Applied(plan.round)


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

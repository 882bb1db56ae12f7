"""Exactly once along the surviving chain, whatever failed (design 3.6)."""

from collections import Counter

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from ftruntime.data import sample_ids
from ftruntime.data.loader import Prefetcher
from ftruntime.data.sampler import upcoming
from ftruntime.protocol.ledger import advance
from tests.ftruntime.train.feeds.jobs import (
    CONFIG,
    REPLICAS,
    STREAMS,
    AtOnce,
    ToldSource,
    make_plan,
    sample_of,
)

contributors = st.sets(st.integers(0, REPLICAS - 1), min_size=1).map(sorted)


class Job(RuleBasedStateMachine):
    """Replicas with a loader each, and the chain of what has been committed.

    Each replica reads ahead on the last plan that it saw, which later rules prove right or wrong.
    """

    @initialize()
    def begin(self):
        self.source = ToldSource()
        self.chain = [((0,) * STREAMS, ())]  # (ledger after, samples trained) of each commit
        self.round = 0
        self.loaders = [Prefetcher(self.source, 64, AtOnce()) for _ in range(REPLICAS)]

    @property
    def ledger(self):
        return self.chain[-1][0]

    def run_round(self, present):
        """Everyone in ``present`` computes one round; (its plan, the samples really read)."""
        self.round += 1
        plan = make_plan(self.round, len(self.chain) - 1, self.ledger, present)
        read = []
        for member, ranges in zip(plan.contributors, plan.ranges, strict=True):
            loader = self.loaders[member.replica]
            read += [sample_of(loader.sample(sample)) for sample in sample_ids(ranges)]
            loader.prefetch(sample_ids(next(upcoming(CONFIG, member.replica, plan))))
        return plan, tuple(read)

    @rule(present=contributors)
    def commit(self, present):
        plan, read = self.run_round(present)
        self.chain.append((advance(self.ledger, plan.ranges_by_replica()), read))

    @rule(present=contributors)
    def abort(self, present):
        self.run_round(present)

    @rule(depth=st.integers(1, 6))
    def roll_back(self, depth):
        del self.chain[max(1, len(self.chain) - depth) :]

    @rule(lost=st.integers(0, REPLICAS - 1))
    def restart(self, lost):
        self.loaders[lost] = Prefetcher(self.source, 64, AtOnce())

    @invariant()
    def each_sample_below_its_cursor_was_trained_once(self):
        trained = Counter(sample for _, read in self.chain for sample in read)
        below = {(s, i) for s, cursor in enumerate(self.ledger) for i in range(cursor)}
        assert trained == dict.fromkeys(below, 1)


TestJob = Job.TestCase
TestJob.settings = settings(deadline=None, max_examples=60, stateful_step_count=40)

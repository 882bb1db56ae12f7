"""All ranks of a job in one process, with real feeds and the protocol's assignment, but no model."""

import msgspec

from ftruntime.protocol.batch import deal
from ftruntime.protocol.config import JobConfig, check
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.ledger import exhausted
from ftruntime.protocol.plan import Base, Durations, Kind, Plan, beginning
from ftruntime.protocol.skips import Gaps
from ftruntime.train.feeds import Share, feed_of


class FedJob:
    """``make()`` gives the data, as the script would in each process."""

    def __init__(self, make, replicas=2, ranks=1, samples=4, folder=None, state=None, config=None, **options):
        self.given = JobConfig(replicas, ranks, samples_per_step=samples, max_stream_lag=16)
        self.given = msgspec.structs.replace(self.given, **config or {})
        self.make, self.folder, self.state, self.options = make, folder, state, options
        self.feeds, self.trained, self.steps = {}, [], 0
        self.skips = ()  # the ranges that an operator has told the job to skip
        for replica in range(replicas):
            self.restart(replica)
        self.ledger = beginning(self.config).ledger

    def restart(self, replica):
        ranks = self.given.ranks_per_replica
        before = self.feeds.get(replica)
        for feed in before or ():  # left to the garbage collector, each worker would take 5 s to end
            feed.close()
        self.feeds[replica] = [feed_of(self.make(), **self.options) for _ in range(ranks)]
        for index, feed in enumerate(self.feeds[replica]):
            if self.state:
                feed.state.load_state_dict(self.state)
                feed.state.begins_run = bool(self.given.origin.ledger)
            if before and feed.state is not None:  # as the run's description tells a later life
                feed.state.earlier = dict(before[index].state.values)
            self.config = check(feed.configure(self.given, ranks))
            feed.open(self.config, Share(replica, index, ranks), self.folder)

    def plan(self, present=None, readers=None):
        dealt = deal(self.config, self.ledger, list(present or self.feeds), {}, readers=readers)
        dealt = Gaps(self.ledger, self.skips).around(dealt)
        members, base = tuple(MemberId(replica, 1) for replica in dealt), Base(self.steps, "", self.ledger)
        return Plan(1, Kind.TRAIN, base, members, tuple(dealt.values()), (), 1, 1.0, Durations(1.0))

    def step(self, present=None, commit=True):
        plan = self.plan(present)
        batches = []
        for replica, ranges in plan.ranges_by_replica().items():
            of_ranks = [feed.batches(ranges, plan) for feed in self.feeds[replica]]
            batches += [batch for together in zip(*of_ranks, strict=True) for batch in together]
        if commit:
            self.ledger, self.steps = plan.result().ledger, self.steps + 1
            self.trained += batches
        return batches

    def run(self, steps=1000, faults=None):
        """``faults``: a ``Random`` that chooses absences, restarts, failed rounds and rollbacks."""
        checkpoint = self.ledger, list(self.trained)
        for _ in range(steps):
            if exhausted(self.ledger, self.config.stream_ends):
                break
            if faults is None:
                self.step()
                continue
            match faults.randrange(12):
                case 0:
                    self.restart(faults.choice(list(self.feeds)))
                case 1 | 2:
                    checkpoint = self.ledger, list(self.trained)
                case 3:
                    self.ledger, self.trained = checkpoint[0], list(checkpoint[1])
            present = faults.sample(list(self.feeds), faults.randint(1, len(self.feeds)))
            self.step(sorted(present), commit=faults.random() < 0.8)
        return self

    def values(self, key=None):
        contents = (
            batch.content if key is None else batch.content[key] for batch in self.trained if batch.samples
        )
        return [value for content in contents for value in content.tolist()]

    def close(self):
        for feeds in self.feeds.values():
            for feed in feeds:
                feed.close()

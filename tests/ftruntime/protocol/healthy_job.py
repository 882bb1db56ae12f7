"""Runs the protocol's leaders in one process, without failures, and counts what a step asks of them."""

from collections import Counter, deque
from collections.abc import Iterator
from typing import Any

from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol.config import Ftar, JobConfig
from ftruntime.protocol.rank import Rank
from ftruntime.protocol.register import Register


class HealthyJob:
    """Replicas of one rank with external sums, whose devices and store answer at once."""

    def __init__(self, replicas: int, **settings: Any) -> None:
        config = JobConfig(replicas, 1, ftar=Ftar(buckets=(64,), sums="ftar"), **settings)
        self.ranks: list[Rank] = []
        self.register = Register()
        self.queue: deque[tuple[int, e.Event]] = deque()
        self._counts = Counter[str]()
        for replica in range(replicas):  # in turn, since registrations that race take long
            self.ranks.append(Rank(config, replica, 0, nonce=f"n{replica}"))
            self.queue.append((replica, e.Started(0)))
            self._drain()

    def step(self) -> Counter[str]:
        """Train one step, and return its number of messages ("Send") and of each request to the store."""
        assert self.register.head is not None
        self._counts.clear()
        round = self.register.head.round
        for event in (e.BucketReady(round, 0), e.Summed(round, True)):
            self.queue.extend((replica, event) for replica in range(len(self.ranks)))
        self._drain()
        assert self.register.head.end.round == round, "the step is committed"
        return self._counts

    def _drain(self) -> None:
        while self.queue:
            replica, event = self.queue.popleft()
            for effect in self.ranks[replica].step(event, 0.0):
                self.queue.extend(self._answers(replica, effect))

    def _answers(self, replica: int, effect: Any) -> Iterator[tuple[int, e.Event]]:
        if isinstance(effect, f.StoreCall):
            request: Any = effect.request
            self._counts[type(request).__name__] += 1
            yield replica, e.StoreAnswer(effect.call, self.register.execute(request, 0.0))
            for change in self.register.changes:
                yield from ((to, e.Watched(change)) for to in range(len(self.ranks)))
            self.register.changes.clear()
        elif isinstance(effect, f.Send):
            self._counts["Send"] += 1
            yield effect.to[0], e.Received((replica, 0), effect.message)
        elif isinstance(effect, f.WarmUp):
            yield replica, e.Warm()
        elif isinstance(effect, f.Launch):
            yield replica, e.UpdateKnown(effect.plan, (("lr", "3e-4"),))
        elif isinstance(effect, f.Measure):
            yield replica, e.Measured(effect.round, (2.0,))
        elif isinstance(effect, f.Apply):
            yield replica, e.Applied(effect.plan.round)
        elif isinstance(effect, f.SaveShard):
            yield replica, e.Saved(effect.name, True)

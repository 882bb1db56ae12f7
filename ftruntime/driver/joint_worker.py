"""Lets one training thread serve several positions, in a replica that runs on fewer GPUs (docs/cluster.md).

Each position's driver queues the same gradient computations and state changes in the same order. Such a task
runs once all drivers of the process have queued it. Other tasks, such as a watchdog's probe, run at once.
"""

import queue
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from .worker import Item, Order, Work, Worker, carry_out


class JointWork(Work):
    """One gradient computation for all positions that this process runs. ``parts`` has each position's
    ``Work``, whose buffers receive the gradients."""

    def __init__(self, parts: Sequence[Work]) -> None:
        first = parts[0]
        assert len({(p.base, p.ranges, p.purpose) for p in parts}) == 1, "positions compute the same"
        super().__init__(first.base, first.step, first.ranges, first.round, [], lambda *unused: None)
        self.parts = parts
        self.plan = first.plan
        self.purpose = first.purpose
        self.began_s = time.monotonic()


class _Forwarder(Worker):
    def __init__(self, forward: Callable[[Item], None]) -> None:
        self._forward = forward

    def put(self, item: Item) -> None:
        self._forward(item)


class JointWorker:
    """Merges the task queues of several positions' drivers (``workers``) for one training thread."""

    def __init__(self, positions: int) -> None:
        self._inbox: queue.SimpleQueue[tuple[int, Item]] = queue.SimpleQueue()
        self._waiting = [deque[Item]() for _ in range(positions)]
        self.workers: list[Worker] = [_Forwarder(partial(self._put, index)) for index in range(positions)]

    def _put(self, index: int, item: Item) -> None:
        self._inbox.put((index, item))

    def works(self) -> Iterator[JointWork]:
        """Yield each gradient computation once all positions have requested it, until training ends."""
        while (work := self._next()) is not None:
            yield work

    def _next(self) -> JointWork | None:
        while True:
            items = self._common()
            assert len(set(map(type, items))) == 1, "positions get their orders in one sequence"
            if items[0] is None:
                return None
            if works := [item for item in items if isinstance(item, Work)]:
                return JointWork(works)
            carry_out([item for item in items if isinstance(item, Order)])

    def _common(self) -> list[Item]:
        while not all(self._waiting):
            index, item = self._inbox.get()
            if isinstance(item, Order) and not item.changes_state:
                carry_out([item])
            else:
                self._waiting[index].append(item)
        return [waiting.popleft() for waiting in self._waiting]

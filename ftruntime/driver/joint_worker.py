"""Serves the drivers of several positions from one training thread, in a shrunk replica (docs/shrink.md).

All positions of a replica get the same work, updates and installs in the same order. Each item waits here
until every position of the process has received it. Other orders, such as a watchdog's, are carried out at
once.
"""

from __future__ import annotations

import queue
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from .worker import Item, Order, Work, Worker, carry_out


class JointWork(Work):
    """Combines the same work of several positions. The gradients go into the memory of its ``parts``."""

    def __init__(self, parts: Sequence[Work]) -> None:
        first = parts[0]
        assert len({(p.base, p.ranges, p.discarded) for p in parts}) == 1, "positions compute the same"
        super().__init__(first.base, first.step, first.ranges, first.round, [], lambda *unused: None)
        self.parts = parts
        self.plan = first.plan
        self.discarded = first.discarded
        self.repeated = first.repeated
        self.began_s = time.monotonic()


class _Forwarder(Worker):
    def __init__(self, forward: Callable[[Item], None]) -> None:
        self._forward = forward

    def put(self, item: Item) -> None:
        self._forward(item)


class JointWorker:
    """Merges the inboxes in ``workers``, one for the driver of each position."""

    def __init__(self, positions: int) -> None:
        self._inbox: queue.SimpleQueue[tuple[int, Item]] = queue.SimpleQueue()
        self._waiting = [deque[Item]() for _ in range(positions)]
        self.workers: list[Worker] = [_Forwarder(partial(self._put, index)) for index in range(positions)]

    def _put(self, index: int, item: Item) -> None:
        self._inbox.put((index, item))

    def works(self) -> Iterator[JointWork]:
        """Yield each piece of joint work until there is nothing more to train."""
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

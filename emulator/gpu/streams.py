"""Tracks the order of work on streams with vector clocks, and executes that work.

Without a seed, work runs as soon as it is queued. With a seed, it runs as late as CUDA allows, and streams
that no event orders are interleaved at random.
"""

import itertools
import random
from collections import defaultdict, deque
from collections.abc import Callable
from typing import TypeAlias

Stream: TypeAlias = int  # stream id * MAX_DEVICES + device
Clock: TypeAlias = dict[Stream, int]  # the number of the last operation of each stream that comes before
Action: TypeAlias = Callable[[], object]
MAX_QUEUED = 4096  # operations of one stream
_ticks = itertools.count(1)


def join(target: Clock, other: Clock) -> None:
    for stream, tick in other.items():
        if tick > target.get(stream, 0):
            target[stream] = tick


class Streams:
    """Tracks the order of work on a process's streams. A synchronization by one thread counts for all."""

    def __init__(self, seed: int | None = None) -> None:
        self.clocks: defaultdict[Stream, Clock] = defaultdict(dict)
        self.finished: Clock = {}  # the work for which the host has waited
        self._random = None if seed is None else random.Random(seed)
        self._queues: dict[Stream, deque[tuple[Clock, Action]]] = {}

    def tick(self, stream: Stream) -> int:
        """Count a new operation of ``stream``, and return its number."""
        self.clocks[stream][stream] = tick = next(_ticks)
        return tick

    def wait(self, stream: Stream, clock: Clock) -> None:
        join(self.clocks[stream], clock)

    def synchronize(self, clock: Clock) -> None:
        """Make the host wait for all GPU work that the vector clock ``clock`` covers."""
        self.execute(clock)
        join(self.finished, clock)

    def submit(self, stream: Stream, action: Action) -> None:
        """Run the stream's newest operation now, or queue it if streams are interleaved at random."""
        if self._random is None:
            action()
            return
        queue = self._queues.setdefault(stream, deque())
        queue.append((dict(self.clocks[stream]), action))
        if len(queue) > MAX_QUEUED:
            self.execute(queue[0][0])

    def execute(self, clock: Clock) -> None:
        """Run at least the queued work that the vector clock ``clock`` covers. The race detector does not
        treat this as a synchronization."""
        while self._random is not None and self._unfinished(clock):
            stream = self._random.choice([stream for stream in self._queues if self._can_run(stream)])
            for _ in range(self._random.choice((1, MAX_QUEUED))):
                if not self._can_run(stream):
                    break
                _, action = self._queues[stream].popleft()
                if not self._queues[stream]:
                    del self._queues[stream]
                action()

    def execute_all(self) -> None:
        for stream in list(self._queues):
            self.execute(self.clocks[stream])

    def _unfinished(self, clock: Clock) -> list[Stream]:
        return [s for s, queue in self._queues.items() if queue[0][0][s] <= clock.get(s, 0)]

    def _can_run(self, stream: Stream) -> bool:
        return stream in self._queues and self._unfinished(self._queues[stream][0][0]) == [stream]

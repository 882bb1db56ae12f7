"""Simulates the timing of recorded GPU operations, with a virtual clock for each rank's host and stream.

Work starts when the host has queued it and its stream is free. Kernels of different streams share their GPU,
so they overlap only with transfers. A collective starts when all its ranks have reached it and their
communicator is free.
"""

import math
from bisect import bisect_right
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import NamedTuple

import msgspec

from ..models import MAX_DEVICES
from .costs import Costs
from .recording import ARRIVE, LAUNCH, RECORD, REPLAY, STEP, SYNC_EVENT, SYNC_STREAM, WAIT, Recording
from .work import Work

MAX_QUEUED = 1024  # CUDA blocks the host when a stream has so many kernels waiting


class Span(msgspec.Struct, gc=False):
    """Holds when one kernel or collective ran in the simulated timeline."""

    work: Work
    stream: int
    start_s: float
    end_s: float


class Timeline(NamedTuple):
    """Holds when each piece of one rank's work ran, and when each of its recorded steps ended."""

    spans: list[Span]
    step_ends_s: list[float]


class _Gpu:
    """Tracks the intervals in which a GPU computes. New work fills the gaps, and never moves earlier work."""

    def __init__(self) -> None:
        self._starts: list[float] = []
        self._ends: list[float] = []

    def occupy(self, start_s: float, seconds: float) -> float:
        """Put ``seconds`` of work into the GPU's free time from ``start_s`` on, and return when it ends."""
        starts, ends, end_s = self._starts, self._ends, start_s + seconds
        # Most work begins after all other, which needs no search.
        at = len(ends) if not ends or ends[-1] <= start_s else bisect_right(ends, start_s)
        while at < len(starts) and starts[at] < end_s:
            end_s += ends.pop(at) - max(start_s, starts[at])
            start_s = min(start_s, starts.pop(at))
        if at and ends[at - 1] == start_s:
            ends[at - 1] = end_s
        else:
            starts.insert(at, start_s)
            ends.insert(at, end_s)
        return end_s


class _Network:
    """Holds the times at which simulated ranks reach each collective, and at which their sends finish."""

    def __init__(self, recordings: Sequence[Recording]) -> None:
        self.members = Counter(group for each in recordings for group in {work.group for work in each.works})
        self.arrivals = defaultdict[tuple[str, int], list[float]](list)
        self.sent = defaultdict[str, deque[float]](deque)


class _Rank:
    """Replays one rank's recording on virtual clocks for its host and its streams."""

    def __init__(self, recording: Recording, costs: Costs, network: _Network) -> None:
        self.timeline = Timeline([], [])
        self._recording = recording
        self._costs = costs
        self._network = network
        self._streams = defaultdict[int, float](float)
        self._gpus = defaultdict[int, _Gpu](_Gpu)
        self._communicators = defaultdict[str, float](float)
        self._calls = Counter[str]()

    def run(self) -> Iterator[Callable[[], object]]:
        """Simulate this rank's recorded operations. Whenever it must wait for other ranks, yield a predicate
        that becomes true once it can continue."""
        costs, streams, works = self._costs, self._streams, self._recording.works
        timed = [(work, costs.host_seconds(work), costs.seconds(work)) for work in works]
        assert all(math.isfinite(host_s + seconds) for _, host_s, seconds in timed), timed
        events: dict[int, float] = {}
        queues = defaultdict[int, deque[float]](lambda: deque([0.0] * MAX_QUEUED, MAX_QUEUED))
        host_s = 0.0
        for action, stream, number in self._recording.entries:
            if action <= REPLAY:
                work, launch_s, seconds = timed[number]
                queue = queues[stream]
                if action == LAUNCH:
                    host_s = max(host_s + launch_s, queue[0])
                start_s = max(host_s, streams[stream])
                if work.group:
                    start_s = max(start_s, self._communicators[work.group])
                    end_s = streams[stream] = yield from self._communicate(work, stream, start_s, seconds)
                elif work.kind == "host_compute":  # the host does it itself, and queues nothing meanwhile
                    start_s, end_s = host_s, host_s + seconds
                    host_s = end_s
                elif work.kind == "host_copy":  # a copy engine does it
                    end_s = streams[stream] = start_s + seconds
                else:
                    end_s = streams[stream] = self._gpus[stream % MAX_DEVICES].occupy(start_s, seconds)
                self.timeline.spans.append(Span(work, stream, start_s, end_s))
                queue.append(streams[stream])
            elif action == RECORD:
                events[number] = max(host_s, streams[stream])
            elif action == WAIT:
                streams[stream] = max(streams[stream], events.get(number, 0))
            elif action == SYNC_EVENT:
                host_s = max(host_s, events.get(number, 0))
            elif action == SYNC_STREAM:
                host_s = max(host_s, streams[stream])
            elif action == STEP:
                self.timeline.step_ends_s.append(max(host_s, streams[stream]))
            elif action == ARRIVE:
                sent = self._network.sent[works[number].group]
                yield sent.__len__
                streams[stream] = max(streams[stream], sent.popleft() if sent else 0)

    def _communicate(
        self, work: Work, stream: int, start_s: float, seconds: float
    ) -> Generator[Callable[[], object], None, float]:
        """Return when a collective ends for which this rank is ready at ``start_s``."""
        group = work.group
        if work.kind == "send":
            self._network.sent[group].append(start_s + seconds)
        else:
            self._calls[group] += 1
            arrivals = self._network.arrivals[group, self._calls[group]]
            arrivals.append(start_s)
            yield lambda: len(arrivals) >= self._network.members[group]
            start_s = max(arrivals)
        if seconds:
            self._gpus[stream % MAX_DEVICES].occupy(start_s, self._costs.interference * seconds)
        self._communicators[group] = start_s + seconds
        return start_s + seconds


def replay(recordings: Sequence[Recording], costs: Costs) -> list[Timeline]:
    """Return a timeline for each recording. Ranks without a recording never keep the others waiting."""
    network = _Network(recordings)
    ranks = [_Rank(recording, costs, network) for recording in recordings]
    waiting: dict[Iterator[Callable[[], object]], Callable[[], object]] = {
        rank.run(): lambda: True for rank in ranks
    }
    while waiting:
        # If all wait, then the recording of a peer has ended.
        for run in [run for run, can_go_on in waiting.items() if can_go_on()] or list(waiting):
            blocked = next((can_go_on for can_go_on in run if not can_go_on()), None)
            if blocked is None:
                del waiting[run]
            else:
                waiting[run] = blocked
    return [rank.timeline for rank in ranks]

"""The event kernel: virtual time, and handlers called in the order of time (design section 2).

Order. Events run by time; events of one time run in *generations*: first those that were scheduled before the
time was reached, in the order of scheduling, then those that they scheduled for the same time, and so on. Two
events of one rank therefore keep their order (per-rank FIFO). Nothing may rely on the order of events of
*different* ranks at one time: it is the order in which other ranks happened to run, and changes with the
partition of ranks over workers. Code that merges messages of several ranks (the store, a report) sorts them
by (replica, position) first.

Lanes. A ring's events have a queue of their own, a *lane*; all others are *outside* events. Votes go up a
tree of a replica's positions: an *inner* lane is that of a position with children, and a *leaf* has none.

Speed. All events of one time lie in one flat list [handler, event, handler, event, ...], so a wave of 98,304
equal arrivals costs one heap operation, and an event costs no tuple: 0.11 us here against 0.19 us with a
tuple for each. Handlers should be bound methods made once per rank and kept, not made anew for each event.
"""

import gc
import heapq
import math
import operator
from collections.abc import Callable, Collection, Container, Iterator
from contextlib import contextmanager
from typing import Any

Handler = Callable[[Any, float], object]  # handler(event, now)

# More generations at one instant mean a livelock: state machines exchange events without time passing.
MAX_GENERATIONS = 100_000
OBJECTS_A_RANK = 100  # allocations between garbage collections


class KernelError(Exception):
    """Raised for an event scheduled in the past, or an endless loop of events at one virtual time. It
    indicates a bug in the emulator's driver, not in the job."""


class Lane:
    """The event queue of one position's ring. Its events affect only that position's ranks.

    All events of a lane up to the next event outside lanes can run in one batch (``Kernel.run``). The few
    ranks of a ring then stay in the processor's cache, which they would not in a pass over all ranks.
    """

    __slots__ = ("_due", "_kernel", "_times", "awake", "behind", "number", "stands", "voting")

    def __init__(self, kernel: Kernel, number: int) -> None:
        self._kernel = kernel
        self.number = number
        self.voting = False  # a rank of the lane may have voted on the last round that was opened
        self.awake = False  # listed by the kernel among the lanes that have something to do
        # The recording that describes its state, until a rank is touched (``lockstep.py``).
        self.stands: Any = None
        self.behind: list[Any] = []  # recordings not yet applied to its ranks
        self._due: dict[float, list[Any]] = {}
        self._times: list[float] = []

    def at(self, time: float, handler: Handler, event: object) -> None:
        """Schedule ``handler(event, time)`` for a message between ranks of this lane."""
        due = self._due.get(time)
        if due is None:
            self._kernel.check_time(time)
            if time == math.inf:
                return
            due = self._due[time] = []
            heapq.heappush(self._times, time)
            self._kernel.lane_opened(self, time)
        due.append(handler)
        due.append(event)

    def votes(self, now: float) -> None:
        """Record that a rank of this lane may cast its commit vote at ``now``.

        The round's outcome could reach the lane ``horizon`` seconds later, so the lane must not run further.
        """
        self.voting = True
        self._kernel.lane_limit = min(self._kernel.lane_limit, now + self._kernel.horizon)

    @property
    def next_time(self) -> float:
        return self._times[0] if self._times else math.inf

    @property
    def pending(self) -> int:
        return sum(len(due) for due in self._due.values()) >> 1

    def due(self) -> list[tuple[float, list[Any]]]:
        """Return the lane's queue in order of time, as pairs (time, [handler, event, handler, ...])."""
        return sorted(self._due.items(), key=operator.itemgetter(0))

    def defer(self, time: float) -> None:
        """Drop this lane's events, because an identical ring has run in its place.

        Only ``time``, the time of the next event, is kept. ``Kernel.settle`` later refills the queue from the
        recorded run of that other ring.
        """
        self._due, self._times = {}, [] if time == math.inf else [time]

    def replace(self, due: list[tuple[float, list[Any]]]) -> None:
        """Replace the queue with ``due``."""
        self._due = dict(due)
        self._times = [time for time, _ in due]

    def run(self, look: Callable[[Handler, float], object] | None = None) -> int:
        """Run this lane's events before the kernel's time limit, and return their number. If one schedules a
        global event, which may affect this lane's ranks, stop after the current timestamp.

        look: called with (handler, time) after each event
        """
        kernel, count = self._kernel, 0
        if self.stands is not None:
            kernel.settle(self)
        times, outside_events = self._times, kernel.outside_events
        kernel.lane_limit = kernel.voting_limit if self.voting else kernel.limit
        while times and times[0] < kernel.lane_limit and kernel.outside_events == outside_events:
            time = heapq.heappop(times)
            kernel.now = time
            due = self._due.pop(time)
            for i in range(0, len(due), 2):
                due[i](due[i + 1], time)
                if look is not None:
                    look(due[i], time)
            count += len(due)
        return count >> 1


class Kernel:
    """The discrete-event scheduler: a virtual clock, an event queue for each ring (a lane), and global queues
    for the other, *outside* events. Timers are never cancelled; their owners ignore obsolete ones.

    now:        the time of the event that is running, or of the last one that ran
    events:     how many events have run
    lookahead:  the minimum latency of a message from one lane to another, in seconds
    careful:    returns the lanes that must not run ahead, as a fault may make them differ; None means all
    tie:        returns the latest time to which lanes may run ahead
    settle:     updates a lane's ranks with the results that ``lockstep.py`` has not yet copied to them
    runner:     runs the lanes that may run ahead, and returns the number of events (``lockstep.py``)
    horizon:    the minimum time from a vote to its effect, in seconds
    until:      all events before this time may run now; leaf lanes may go further
    limit:      the time up to which lanes may run; ``voting_limit`` is that time for lanes that vote, and
                ``lane_limit`` for the lane that is running
    heavy:      a timestamp with more queue entries than this waits for the next ``run``, so that other
                workers get this worker's results first
    inner_lanes: the lanes below this number belong to positions with children in the vote tree
    border:     only the lanes below this number receive votes from other processes
    outside_events: counts the scheduled outside events that may affect a lane sooner than ``horizon``
    """

    __slots__ = (
        "_awake", "_due", "_elsewhere", "_far", "_far_times", "_first", "_generations", "_instant",
        "_leaves_until", "_levels", "_ordered", "_times", "_vote_times", "_votes", "border", "careful",
        "events", "heavy", "horizon", "inner_lanes", "lane_limit", "limit", "lookahead", "now", "runner",
        "settle", "tie", "outside_events", "until", "voting_limit",
    )  # fmt: skip

    def __init__(self, lookahead: float = 0.0, levels: tuple[int, ...] = (0,)) -> None:
        """Create an empty kernel at time 0. ``levels`` lists the first lane number of each level of the vote
        tree, from the root down, followed by the number of the first leaf."""
        self.now = 0.0
        self.events = 0
        self.lookahead = lookahead
        self.limit = self.voting_limit = self.lane_limit = self.until = math.inf
        self.horizon = 0.0
        self.heavy = math.inf
        self.outside_events = self.border = 0
        self.careful: Callable[[], Container[int] | None] = frozenset
        self.tie: Callable[[], float] = lambda: math.inf
        self.runner: Callable[[list[Lane], float], int] = self.run_each
        self.settle: Callable[[Lane], object] = lambda lane: None
        self._due: dict[float, list[Any]] = {}
        self._times: list[float] = []
        self._ordered: dict[float, list[tuple[Any, Handler, object]]] = {}
        self._votes: dict[float, list[Any]] = {}
        self._vote_times: list[float] = []
        self._far: dict[float, list[tuple[Any, Handler, object]]] = {}
        self._far_times: list[float] = []
        self._awake: tuple[list[Lane], list[Lane]] = ([], [])  # leaves, inner lanes
        self._levels, self.inner_lanes = levels, levels[-1]
        self._first = [math.inf, math.inf]  # lower bounds on the next event of leaves and of inner lanes
        self._leaves_until = self._elsewhere = math.inf
        self._generations = 0
        self._instant = -1.0

    def lane_opened(self, lane: Lane, time: float) -> None:
        """Record that ``lane`` now has an event at ``time``, and mark the lane as active if it was idle."""
        kind = lane.number < self.inner_lanes
        if time < self._first[kind]:
            self._first[kind] = time
        if not lane.awake:
            lane.awake = True
            self._awake[kind].append(lane)

    def at(self, time: float, handler: Handler, event: object) -> None:
        """Call ``handler(event, time)`` at ``time``. A time of infinity never comes.

        Raises KernelError for a time before ``now``, or one that is not a number.
        """
        try:
            due = self._due[time]
        except KeyError:
            due = self._open(time)
        due.append(handler)
        due.append(event)
        self.outside_events += 1

    def vote(self, time: float, handler: Handler, event: object) -> None:
        """Schedule the delivery of a vote to commit. It cannot affect a ring for ``horizon`` seconds, so
        lanes may run past it. At equal times, it runs after ``at()`` events and before
        ``in_order()`` events."""
        due = self._votes.get(time)
        if due is None:
            self.check_time(time)
            due = self._votes[time] = []
            heapq.heappush(self._vote_times, time)
        due.append(handler)
        due.append(event)

    def in_order(self, time: float, key: Any, handler: Handler, event: object) -> None:
        """Schedule an event for ``time``, after the ordinary events of that time. ``key`` breaks ties."""
        if time not in self._due:
            self._open(time)
        self._ordered.setdefault(time, []).append((key, handler, event))
        self.outside_events += 1

    def afar(self, time: float, key: Any, handler: Handler, event: object) -> None:
        """Schedule an event that runs last at ``time``, and affects no rank before ``time + horizon``."""
        far = self._far.get(time)
        if far is None:
            self.check_time(time)
            if time == math.inf:
                return
            far = self._far[time] = []
            heapq.heappush(self._far_times, time)
        far.append((key, handler, event))

    def check_time(self, time: float) -> None:
        if not time >= self.now:
            raise KernelError(f"an event at {time!r} s cannot be scheduled: it is {self.now!r} s already")

    def _open(self, time: float) -> list[Any]:
        self.check_time(time)
        if time == math.inf:
            return []  # dropped: what never comes must not be counted as pending
        due: list[Any] = []
        self._due[time] = due
        heapq.heappush(self._times, time)
        return due

    def run(self, until: float = math.inf, leaves_until: float = 0.0, elsewhere: float = math.inf) -> None:
        """Run every event due before ``until`` (strictly); afterwards ``now`` is the time of the last event,
        so events may still be scheduled between it and ``until``.

        leaves_until: how far leaf lanes may run, if that is later than ``until``
        elsewhere:    the earliest time at which a lane of another process has an event
        """
        self.until, self._leaves_until, self._elsewhere = until, max(until, leaves_until), elsewhere
        before = self.events
        while True:
            time = self.next_outside
            if min(self._first) < min(time, self._leaves_until) and self._run_lanes():
                continue
            if time >= self.until or (self.events > before and self._entries(time) > self.heavy):
                break
            self._leaves_until = self.until  # lanes run ahead when all workers can
            self._run_instant(time)

    def end_by(self, time: float) -> None:
        """Let the present ``run`` go no further than ``time``."""
        self.until = min(self.until, time)
        self._leaves_until = min(self._leaves_until, time)

    def _run_instant(self, time: float) -> None:
        """Run the events due at ``time`` that belong to no lane. Events that they schedule run later."""
        self._count_generation(time)
        due: list[Any] = []
        if self._times and self._times[0] == time:
            due = self._due.pop(heapq.heappop(self._times))
        if self.next_vote == time:
            due += self._votes.pop(heapq.heappop(self._vote_times))
        for last in (self._ordered.pop(time, ()), self._far_at(time)):
            for _, handler, event in sorted(last, key=operator.itemgetter(0)):
                due += (handler, event)
        for i in range(0, len(due), 2):
            due[i](due[i + 1], time)
        self.events += len(due) >> 1

    def _far_at(self, time: float) -> Collection[tuple[Any, Handler, object]]:
        if not self._far_times or self._far_times[0] != time:
            return ()
        return self._far.pop(heapq.heappop(self._far_times))

    def _entries(self, time: float) -> int:
        """Return the length of the global (non-ring) queues at ``time``, at two entries for each event."""
        return len(self._due.get(time, ())) + len(self._votes.get(time, ()))

    def _run_lanes(self) -> bool:
        """Run the rings' event queues (lanes) up to the next global event. Return whether any event ran.

        Each lane runs in one batch, which is correct only if no other lane can affect it meanwhile. Lanes
        affect each other through votes:

        - A vote to commit has no effect for ``horizon`` seconds, because the replica must first collect all
          votes and reach the store.
        - A parent rank votes only after its children, so the parent's lane runs after theirs.
        - A link fault can cause an immediate vote to abort. So lanes with such faults (``careful``) run
          first, one timestamp at a time. The events that they create limit how far the other lanes run.
        """
        (leaves, inner), careful, before = self._awake, self.careful(), self.events
        first = min(self._first)
        self._first, self._awake = [math.inf, math.inf], ([], [])
        if careful is None or any(lane.number in careful for lane in inner):
            self._run_carefully(leaves + inner, first, self.until)
        else:
            outside = min(self._next_near, self.felt_from_afar)
            self._run_leaves(leaves, careful, first, min(outside, self._leaves_until, self.tie()))
            self._run_inner(inner, leaves, first)
        for kind, lanes in enumerate((leaves + self._awake[0], inner + self._awake[1])):
            for lane in lanes:
                lane.awake = lane.next_time < math.inf
            awake = [lane for lane in lanes if lane.awake]
            self._awake[kind][:] = awake
            self._first[kind] = min((lane.next_time for lane in awake), default=math.inf)
        self.now, self.limit = min(first, self.until), math.inf  # something may still come from elsewhere
        return self.events > before

    def _run_leaves(self, lanes: list[Lane], careful: Container[int], first: float, limit: float) -> None:
        slow, free = _parted(lanes, careful)
        if slow:
            limit = self._run_carefully(slow, first, limit)
        self._run_free(free, first, limit)

    def _run_inner(self, lanes: list[Lane], leaves: list[Lane], first: float) -> None:
        """Run the ``lanes`` of positions that collect their children's commit votes, deepest level first.
        Each lane stops before a child's vote could arrive, so that the parent's vote is not early."""
        deeper = min((lane.next_time for lane in leaves), default=math.inf)
        for begin, end in zip(self._levels[-2::-1], self._levels[:0:-1], strict=True):
            level = [lane for lane in lanes if begin <= lane.number < end]
            if level:
                until = self.until if begin < self.border else self._leaves_until
                self._run_free(level, first, min(self._next_felt, until, deeper + self.lookahead))
                deeper = min(deeper, *[lane.next_time for lane in level])

    def _run_free(self, lanes: list[Lane], first: float, limit: float) -> None:
        """Run ``lanes`` up to the time ``limit``, each without waiting for the others."""
        self.limit = limit
        self.voting_limit = min(limit, min(first, self._elsewhere) + self.horizon)
        if lanes:
            self.events += self.runner(lanes, first)

    def _run_carefully(self, lanes: list[Lane], first: float, limit: float) -> float:
        """Advance ``lanes`` together, one timestamp at a time, until a global event is due. Return the time
        up to which the other lanes may run."""
        limit = min(limit, self._next_felt)
        while (time := min(lane.next_time for lane in lanes)) < limit:
            self.limit = self.voting_limit = math.nextafter(time, math.inf)
            self.events += self.run_each(lanes, first)
            limit = min(limit, self._next_felt)
        return limit

    def run_each(self, lanes: list[Lane], first: float) -> int:
        """Run each of ``lanes`` in turn from the time ``first``, and return the number of events."""
        count = 0
        for lane in lanes:
            self.now = first
            count += lane.run()
        return count

    def _count_generation(self, time: float) -> None:
        if time != self._instant:
            self._instant = time
            self._generations = 0
        self.now = time
        self._generations += 1
        if self._generations > MAX_GENERATIONS:
            raise KernelError(f"the instant {time!r} s never ends: events beget events without time passing")

    @property
    def _next_near(self) -> float:
        """The time of the next global event that can affect a ring without delay, or infinity."""
        return self._times[0] if self._times else math.inf

    @property
    def next_outside(self) -> float:
        """The time of the next event that is not in a ring's own queue, or infinity if there is none."""
        far = self._far_times[0] if self._far_times else math.inf
        return min(self._next_near, self.next_vote, far)

    @property
    def _next_felt(self) -> float:
        """The earliest time at which an event of the global queues can affect a ring's queue (a lane)."""
        return min(self._next_near, self.next_vote, self.felt_from_afar)

    @property
    def felt_from_afar(self) -> float:
        """The earliest time at which an event that was scheduled with ``afar`` can affect a rank."""
        return self._far_times[0] + self.horizon if self._far_times else math.inf

    def next_of(self, entries: int) -> float:
        """Return the earliest timestamp with more than ``entries`` global queue entries, or infinity."""
        times = [*self._times, *self._vote_times]
        return min((time for time in times if self._entries(time) > entries), default=math.inf)

    @property
    def next_vote(self) -> float:
        """Arrival time of the next yes vote; infinity when there is none."""
        return self._vote_times[0] if self._vote_times else math.inf

    @property
    def next_in_lanes(self) -> tuple[float, float]:
        """Lower bounds on the next ring event's time: (at positions without children, at those with)."""
        return self._first[0], self._first[1]

    def coming(self) -> Iterator[tuple[float, list[Any], list[Handler]]]:
        """Yield the pending global (non-ring) events by time, except votes to commit. Each item has the time,
        the list [handler, event, handler, ...], and the handlers that were scheduled with ``in_order``."""
        times = self._times.copy()
        while times:
            time = heapq.heappop(times)
            due = self._due.get(time)
            if due is not None:
                yield time, due, [handler for _, handler, _ in self._ordered.get(time, ())]

    def coming_votes(self) -> Iterator[tuple[float, list[Any], list[Handler]]]:
        """Yield the pending deliveries of votes to commit, by time, in the same format as ``coming()``."""
        for time in sorted(self._vote_times):
            yield time, self._votes[time], []

    @property
    def next_time(self) -> float:
        """Time of the next event; infinity when there is none."""
        return min(self.next_outside, *self._first)


def _parted(lanes: list[Lane], numbers: Container[int]) -> tuple[list[Lane], list[Lane]]:
    """Split ``lanes`` into those whose number is in ``numbers`` and the others."""
    chosen = [lane for lane in lanes if lane.number in numbers]
    return chosen, [lane for lane in lanes if lane.number not in numbers] if chosen else lanes


@contextmanager
def settled_heap(ranks: int = 0) -> Iterator[None]:
    """Keep the garbage collector away from existing objects while a job of ``ranks`` ranks is emulated.

    A job of 98,304 ranks has some ten million long-lived objects and no cyclic garbage; scanning them costs
    more than the run. One collection moves them to the oldest generation, which these thresholds leave alone.
    Collections of the young generation are made rare but not disabled, so a long run's stray cycles are still
    freed. The threshold grows with ``ranks``: with a million ranks, collections took a tenth of the time.

    ``gc.freeze`` is not used, because ``gc.unfreeze`` would also release the objects that the caller froze,
    and each later run would scan them. If the caller has disabled the collector, this function does nothing.
    """
    if not gc.isenabled():
        yield
        return
    thresholds = gc.get_threshold()
    gc.collect()
    gc.set_threshold(max(5_000_000, OBJECTS_A_RANK * ranks), 20, 1_000)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)

"""Runs only one of the positions whose rings are in the same state, and copies its result to the others.

Between global events such as faults, the rings of all positions usually have equal counters, times and
messages in flight. One of them then runs through the protocol, event by event, and its result (ring states,
NIC times, messages in flight) is copied to the others. Data and votes are still computed for each rank: the
data from its position's gradients, the vote by the protocol itself. A position that differs in any way runs
by itself, and so do all if anything but ring messages occurred. ``tests/emulator/virtual/test_alike.py``
compares the traces with and without this.

Copying is deferred until a rank can vote: a crash splits a round into many short intervals, and visiting all
ranks in each would cost more than their events. Code that touches a rank from outside its ring must first
call ``LockStep.settle``, which performs the pending copy.
"""

import math
from functools import cache
from typing import Any, NamedTuple

from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol.geometry import Geometry
from ftruntime.protocol.ids import Position, Replica, Round
from ftruntime.protocol.share import Share, ShareState
from ftruntime.protocol.task import Task

from ..engine.kernel import Handler, Lane
from ..job.interface import EmulatedJob
from ..job.process import RING, Process
from ..job.process_state import ProcessState

Due = list[tuple[float, list[Any]]]
Plain = list[tuple[float, list[tuple[Replica, Replica, Any]]]]  # receiver, sender, message without data
DEVICE = -2  # the sender of BucketReady
GONE = -3  # replaces the sender if the receiver has ended
KEPT = 4  # rounds whose gradients are kept
SHORT = 1  # up to this many events for each replica, running a lane is faster than copying
FEWEST = 4  # with fewer lanes, comparing them does not pay


class LaneRank(NamedTuple):
    """Pairs a ring member's process with ``share``, its state in the current all-reduce (None if idle)."""

    process: Process
    share: Share | None

    @property
    def round(self) -> Round:
        return -1 if self.share is None else self.share.plan.round

    def image(self, free: float) -> object:
        """Return a snapshot of the rank's state that affects its ring, so that rings can be compared. It
        omits the position and the gradient data. ``free`` is the time at which the rank's NIC is free."""
        if self.share is None:
            return self.process.member
        assert self.share.ring is not None
        return self.share.ring.image(), self.share.image(), self.process.computing, free


Party = list[LaneRank]  # the ranks of one position, by replica


class RecordedRank(NamedTuple):
    """A snapshot of one rank after its ring's events ran, to be copied to ranks of identical rings.

    ring:        a snapshot of its ring state
    share:       a snapshot of its state in the all-reduce, as it was before any vote
    sent, stale: the numbers of messages that it sent (without its vote) and ignored while the lane ran
    free:        the time at which its NIC is free
    computed:    whether its backward pass ended while the lane ran
    """

    ring: tuple[object, ...]
    share: tuple[object, ...]
    sent: int
    stale: int
    free: float
    computed: bool


class Recording(NamedTuple):
    """Holds the result of running one ring's event queue (lane), to be copied to lanes in the same state.

    number: identifies the recording, and so the state in which it leaves a lane
    marks:  the resulting state of each rank of the lane
    ready:  (time, index in the lane) of each rank that may vote, or has voted, in order of time
    due:    the events that are still queued
    voting: whether a rank may have voted
    """

    number: int
    marks: list[RecordedRank]
    ready: list[tuple[float, int]]
    due: Plain
    voting: bool
    events: int


class LockStep:
    """Runs lanes for the kernel. Of several lanes in the same state, it runs one and copies the result.

    folded:   counts the lanes that were not run
    deferred_lanes: how many lanes have a recorded result that is not yet copied to their ranks
    """

    def __init__(self, job: EmulatedJob) -> None:
        self._job = job
        self._replicas = range(job.config.replicas)
        self.folded = self.deferred_lanes = 0
        self._recorded = self._records = 0
        self._defers = not job.settings.fold
        self._links_of = cache(job.network.topology.across)  # the tiers of links tell idle rings apart
        # The gradients of each ring's members, by position and round.
        self._shares: list[dict[Round, Any]] = [{} for _ in range(job.config.ranks_per_replica)]

    def opened(self, position: Position, task: Task, round: Round, shape: Geometry, exchange: Any) -> None:
        """Store a rank's gradients for ``round``, so its chunks can be computed without running its ring."""
        rounds = self._shares[position]
        if round not in rounds:
            rounds[round] = exchange.shares(shape)
            for old in [number for number in rounds if number <= round - KEPT]:
                del rounds[old]
        rounds[round].put(task.index, exchange.gradients)

    def run(self, lanes: list[Lane], first: float) -> int:
        """Run ``lanes`` up to the kernel's limit, equal ones only once, and return the number of events."""
        kernel, count = self._job.kernel, 0
        # This is no dict, because its long keys are slow to hash. The one that was used last usually matches.
        known: list[tuple[object, Recording | None]] = []
        worth = len(lanes) >= FEWEST
        for lane in lanes:
            if lane.next_time >= kernel.limit:
                continue
            kernel.now = first
            key = self._lane_key(lane) if worth or lane.stands is not None else None
            if key is None:
                count += lane.run()
                continue
            for place, (other, recording) in enumerate(known):
                if other == key:
                    known.insert(0, known.pop(place))
                    count += lane.run() if recording is None else self._follow(lane, recording)
                    break
            else:
                known.append((key, self._record(lane)))
                count += self._recorded
                worth = self._recorded > SHORT * len(self._replicas)
        return count

    # -- alike? ------------------------------------------------------------------------------------

    def _lane_key(self, lane: Lane) -> object | None:
        """A key that is equal for lanes in the same state; None for a lane that must run by itself."""
        if lane.stands is not None:
            return lane.stands.number, lane.voting
        party = self._party(lane.number)
        due = _plain(lane.due(), party) if party is not None else None
        if party is None or due is None:
            return None
        images = tuple([part.image(self._free(part.process)) for part in party])
        moving = tuple([(time, tuple(events)) for time, events in due])
        return lane.voting, self._links_of(lane.number), images, moving

    def _party(self, position: Position) -> Party | None:
        """Return the ranks of the ring at ``position``, or None if it cannot share a result with identical
        rings. To share one, every rank must be healthy, not be a leader, and be in at most one all-reduce. At
        least one rank must be in an all-reduce."""
        party: Party = []
        for replica in self._replicas:
            process = self._job.processes.get((replica, position))
            if process is None:
                continue
            if process.deaf or process.stall or process.leads or process.faults is not None:
                return None
            shares = process.rank.member.shares
            share = next(iter(shares.values()), None)
            if share is not None and (len(shares) > 1 or share.ring is None):
                return None
            if share is not None and share.plan.round not in self._shares[position]:
                return None  # an old round, whose gradients are no longer kept
            party.append(LaneRank(process, share))
        return party if any(part.share for part in party) else None

    def _free(self, process: Process) -> float:
        nic, free = self._job.network.nic(process.address)
        return free[nic]

    # -- run one ---------------------------------------------------------------------------------

    def _record(self, lane: Lane) -> Recording | None:
        """Run the lane, and return a recording of the result, or None if other lanes cannot copy it."""
        self.settle(lane)
        job, party = self._job, self._party(lane.number)
        assert party is not None, "a lane that stands somewhere has ranks that do"
        before = [_Before(part) for part in party]
        job.votes, outside_events = [], job.kernel.outside_events
        ready = _Ready(party)
        self._recorded = events = lane.run(ready.look)
        votes, job.votes = job.votes, None
        if (
            job.kernel.outside_events != outside_events
            or ready.strangers
            or self._party(lane.number) != party
        ):
            return None
        due = _plain(lane.due(), party)
        if due is None:
            return None
        marks = [old.mark(votes, self._free(old.part.process)) for old in before]
        self._records += 1
        times = sorted((time, i) for i, time in ready.times.items())
        recording = Recording(self._records, marks, times, due, lane.voting, events)
        if self._defers and not times:
            self._stand(lane, recording)
        return recording

    # -- let others follow ---------------------------------------------------------------------------

    def _follow(self, lane: Lane, recording: Recording) -> int:
        """Apply an identical lane's recorded result to ``lane`` instead of running it, and return the number
        of events. The copy is deferred if possible."""
        self.folded += 1
        lane.behind.append(recording)
        lane.voting = recording.voting
        if self._defers and not recording.ready:
            lane.defer(recording.due[0][0] if recording.due else math.inf)
            self._stand(lane, recording)
            return recording.events
        party, job = self._catch_up(lane), self._job
        for time, i in recording.ready:
            job.kernel.now, (process, _) = time, party[i]
            scalars = process.device.measure(party[i].round) if job.config.scalars else ()
            process.handle(e.Measured(party[i].round, scalars), time)
        return recording.events

    def _stand(self, lane: Lane, recording: Recording) -> None:
        self.deferred_lanes += lane.stands is None
        lane.stands = recording

    def settle(self, lane: Lane) -> None:
        """Bring the ranks of ``lane`` up to date with results recorded from an identical lane, which are
        copied lazily. Call this before accessing any of those ranks."""
        if lane.behind:
            self._catch_up(lane)
        elif lane.stands is not None:
            lane.stands = None
            self.deferred_lanes -= 1

    def settle_all(self) -> None:
        """Bring all ranks up to date with the lazily copied results of identical rings."""
        if self.deferred_lanes:
            for lane in self._job.lanes:
                self.settle(lane)

    def _catch_up(self, lane: Lane) -> Party:
        """Copy the pending results of an identical lane into the ranks of ``lane``, and return
        those ranks."""
        ways: list[Recording] = lane.behind
        lane.behind = []
        self.settle(lane)
        party = self._party(lane.number)
        assert party is not None, "nothing has touched them"
        for i, part in enumerate(party):
            self._become(part, [recording.marks[i] for recording in ways])
        lane.replace(self._due(party, ways[-1].due, lane.number))
        return party

    def _become(self, part: LaneRank, marks: list[RecordedRank]) -> None:
        process, share = part
        for mark in marks:
            process.rank.member.stale += mark.stale
            process.sent += mark.sent
            if mark.computed:
                process.computed()
        nic, free = self._job.network.nic(process.address)
        free[nic] = marks[-1].free
        if share is not None:
            assert share.ring is not None
            share.ring.become(marks[-1].ring)
            share.become(marks[-1].share)
            self._fill(process, share)

    def _fill(self, process: Process, share: Share) -> None:
        """Fill in a rank's summed chunks and slot buffers, to match the counters copied from another ring."""
        ring, round, i = share.ring, share.plan.round, share.task.index
        assert ring is not None
        shares = self._shares[process.address[1]][round]
        exchange = process.device.buffer(round)
        count = ring.finished_count
        if exchange is not None and count > exchange.done and ring.geometry.members > 1:
            exchange.finish(count, shares.totals())
        buffers = process.rings.get(round)
        if buffers is None:
            return  # it is already applying the round, while others still receive acknowledgements
        slots = len(buffers.slots)
        for number in range(ring.freed, ring.filled):
            buffers.slots[number % slots] = shares.passed(i, number)
        for number in range(ring.consumed, ring.received):
            buffers.incoming[number % slots] = shares.passed(i - 1, number)

    def _due(self, party: Party, due: Plain, position: int) -> Due:
        """Build the event queue of the ring at ``position`` from an identical ring's messages in flight."""
        of = {part.process.address[0]: part for part in party}
        found = []
        for time, events in due:
            flat: list[Any] = []
            for to, source, message in events:
                if source == GONE:
                    flat += [EndedProcess(to).hear, None]
                    continue
                part = of[to]
                if source == DEVICE:
                    last = message.bucket == len(self._job.config.ftar.buckets) - 1
                    flat += [part.process.hears_ready(last), message]
                elif type(message) is m.Chunk:
                    data = self._chunk_data(part, message)
                    fields = (message.round, message.incarnation, message.seq, message.push, data)
                    flat += [part.process.chunk_handler, m.Chunk(*fields)]
                else:
                    flat += [part.process.handler, e.Received((source, position), message)]
            found.append((time, flat))
        return found

    def _chunk_data(self, part: LaneRank, chunk: m.Chunk) -> Any:
        """Return the data of a chunk in flight to the rank ``part``, or None if that rank left the round."""
        process, share = part
        if share is None or share.plan.round != chunk.round:
            return None
        return self._shares[process.address[1]][chunk.round].passed(share.task.index - 1, chunk.seq)


class EndedProcess:
    """Receives and ignores the events for a dead process when one ring's event queue is copied to another."""

    alive = False

    def __init__(self, replica: Replica) -> None:
        self.address = (replica, -1)

    def hear(self, event: object, now: float) -> None:
        pass


class _Before:
    """Remembers a rank's counters from before its lane ran, so that the changes can be recorded."""

    def __init__(self, part: LaneRank) -> None:
        self.part = part
        self._sent, self._stale = part.process.sent, part.process.rank.member.stale
        self._computing = part.process.computing
        self._voted = part.share is not None and part.share.state >= ShareState.VOTED

    def mark(self, votes: list[ProcessState], free: float) -> RecordedRank:
        """Return the rank's state for other rings to copy, without the vote: each rank casts its own."""
        process, share = self.part
        sent = process.sent - self._sent - votes.count(process)
        stale = process.rank.member.stale - self._stale
        computed = process.computing != self._computing
        if share is None:
            return RecordedRank((), (), sent, stale, free, computed)
        assert share.ring is not None
        state, *others = share.image()
        if state is ShareState.VOTED and not self._voted:
            state = ShareState.WHOLE
        return RecordedRank(share.ring.image(), (state, *others), sent, stale, free, computed)


class _Ready:
    """Records when each rank of a ring can vote: once it has its gradient norm and last acknowledgement.

    strangers: whether a process that was presumed dead, and so is not a ring member, has handled an event
    """

    def __init__(self, party: Party) -> None:
        self.times: dict[int, float] = {}
        self.strangers = False
        self._party = {part.process for part in party}
        self._measured = {part.process for part in party if part.share and part.share.scalars is not None}
        self._shares = {
            part.process: (i, part.share)
            for i, part in enumerate(party)
            if part.share is not None and part.share.state < ShareState.VOTED
        }

    def look(self, handler: Handler, now: float) -> None:
        """Note whether the event that ``handler`` has just handled lets its rank vote."""
        process = handler.__self__  # type: ignore[attr-defined]
        found = self._shares.get(process)
        if found is None:
            self.strangers |= process not in self._party and process.alive
            return
        i, share = found
        if share.scalars is not None and process not in self._measured:
            self._measured.add(process)
            self.times[i] = now
        if share.state is ShareState.VOTED:
            self.times[i] = now
            del self._shares[process]


def _plain(due: Due, party: Party) -> Plain | None:
    """Return the event queue ``due`` without positions and gradient data, so that rings can be compared.
    Return None if any event is unrelated to the ring's all-reduce."""
    shares = {part.process: part.share for part in party}
    found: Plain = []
    for time, flat in due:
        events: list[tuple[Replica, Replica, Any]] = []
        for handler, event in zip(flat[::2], flat[1::2], strict=True):
            process = handler.__self__
            if not process.alive:
                events.append((process.address[0], GONE, None))
                continue
            if process not in shares:
                return None
            if type(event) is m.Chunk:
                without_data = m.Chunk(event.round, event.incarnation, event.seq, event.push)
                events.append((process.address[0], -1, without_data))
            elif type(event) is e.Received and _heard_in_ring(event.message, shares[process]):
                events.append((process.address[0], event.source[0], event.message))
            elif type(event) is e.BucketReady and _ready_in_ring(event, process, shares[process]):
                events.append((process.address[0], DEVICE, event))
            else:
                return None
        found.append((time, events))
    return found


def _ready_in_ring(event: e.BucketReady, process: Process, share: Share | None) -> bool:
    """Whether ``event`` belongs to the round that the rank is reducing, or to a stopped backward pass."""
    return process.computing != event.round or (share is not None and share.plan.round == event.round)


def _heard_in_ring(message: m.Message, share: Share | None) -> bool:
    """Return whether ``message`` is an acknowledgement or belongs to the rank's current all-reduce."""
    kind = type(message)
    return kind is m.Ack or (kind in RING and share is not None and message.round == share.plan.round)  # type: ignore[attr-defined]

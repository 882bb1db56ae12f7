"""Computes how far in virtual time each worker may run before it must synchronize with the others.

This is conservative parallel discrete-event simulation. An event needs at least ``lookahead`` seconds to
affect another worker, so a worker may run until the others' next event plus that delay. This interval is its
*window*. Sending a message shortens the window, because a reply may come.

Two rules lengthen windows. Both concern the commit votes that a replica's ranks send up a tree to its leader.

First, ranks at the tree's leaves receive nothing from it until a vote completes. So their rings may run until
a non-ring event of another worker could affect them (``kernel.py``).

Second, usually only the worker that runs the leaders receives votes from others. Unless a leader already
knows the round's outcome, a yes vote affects the other workers only through the store, ``horizon`` seconds
later. So workers need not wait for each other's votes, and all reach the end of a round together.
"""

import math
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol.ids import Address

from ..job.commands import COMMAND_S, SEES_DEATH_S, HubMessage
from .packets import Delivery, Outbox, Packet, WorkerProgress, decode, decoded, encode

if TYPE_CHECKING:
    from ..emulation import Emulation
    from ..engine.kernel import Handler
    from ..job.process import Process
    from ..job.process_state import ProcessState
    from .split import Split
    from .wire import Wire


UpcomingFaults = Callable[[], Iterator[tuple[float, list[Any], list["Handler"]]]]
HEAVY = 2 * 2_000  # entries of a list of events that take much longer than an exchange


class Window(NamedTuple):
    """The virtual times up to which a worker may run next, as the arguments of ``Kernel.run``."""

    until: float
    leaves_until: float
    elsewhere: float


class Windows:
    """Exchanges packets with the other workers, and computes how far this one may run.

    over:        the virtual time at which the run is over, as far as it is known
    windows:     the number of windows so far
    interrupted: whether the run is to end before the next window
    """

    def __init__(self, wire: Wire, split: Split) -> None:
        self._wire, self._owners = wire, split.owners
        self.positions = split.positions[wire.rank]
        self.is_hub = wire.rank == 0
        self._split = split
        self._out = {rank: Outbox() for rank in wire.others}
        self.windows = 0
        self.interrupted = False
        self.over = math.inf

    def begin(self, job: Emulation) -> None:
        """Attach this worker's emulation, and compute how soon each position can affect another worker."""
        self._job = job
        self._distance = self._split.distances(job.network, job.config.fan_out)
        self._lookahead = min(self._distance)
        job.kernel.border = max(self._split.torn, default=-1) + 1
        self._only_hub_hears = all(self._owners[position] == 0 for position in self._split.torn)
        self._felt = EffectBounds(job.kernel.coming, self._distance)
        self._votes_felt = EffectBounds(job.kernel.coming_votes, self._distance)
        self._horizon = job.kernel.horizon
        self._quiet = False  # no leader reacts to a yes at once, and no link fails
        leaves = [p for p in self.positions if p >= job.kernel.inner_lanes]
        self._from_leaves = min((self._distance[p] for p in leaves), default=math.inf)

    # -- sending -----------------------------------------------------------------------------------------

    def tell(
        self, process: ProcessState, to: Address, message: m.Message, arrival: float, ordered: bool
    ) -> None:
        """Send a message to a rank of the same replica in another worker."""
        rank = self._owners[to[1]]
        out = self._out[rank]
        index = out.message(message)
        out.deliveries.append(Delivery(arrival, process.life, process.address[1], to[1], index, ordered))
        yes = type(message) is m.Vote and not ordered
        self._note_sent(out, arrival, self._distance[to[1]], self._horizon if yes else 0.0)
        if not yes:
            self._job.kernel.outside_events += 1

    def command(self, command: HubMessage, now: float) -> None:
        """Send a hub command to all other workers."""
        for out in self._out.values():
            out.hub_messages.append((now + COMMAND_S, command))
            self._note_sent(out, now + COMMAND_S, self._lookahead)

    def report(self, report: HubMessage, now: float) -> None:
        """Send a host's report to the hub's worker."""
        out = self._out[0]
        out.hub_messages.append((now + SEES_DEATH_S, report))
        self._note_sent(out, now + SEES_DEATH_S, self._horizon)

    def _note_sent(self, out: Outbox, arrival: float, distance: float, quiet: float = 0.0) -> None:
        """Shorten this worker's window, so that it ends before a reply to a sent message could come.

        The message arrives at the time ``arrival``, and a reply needs at least ``distance`` seconds more. If
        the message is a commit vote that takes effect only through the store, a reply needs ``quiet``
        seconds.
        """
        answered, quietly = arrival + distance, arrival + (quiet or distance)
        out.first, out.felt = min(out.first, arrival), min(out.felt, answered)
        out.quiet = min(out.quiet, quietly)
        self._job.kernel.end_by(quietly if self._quiet else answered)

    # -- the end of a window -------------------------------------------------------------------------------

    def next(self, stop: float) -> Window | None:
        """Synchronize with the other workers, and return how far in virtual time this one may run. Return
        None if no worker has an event before ``stop`` or the run's end."""
        packets = self._exchange()
        self.over = packets[0].over
        stop = min(stop, self.over)
        all_progress = [self._progress_of(rank, packets) for rank in range(self._wire.workers)]
        if min(progress.next for progress in all_progress) >= stop:
            return None
        careful = any(packet.careful for packet in packets.values())
        heeded = any(packet.heeded for packet in packets.values())
        self._quiet = self._only_hub_hears and not careful and not heeded
        untils = [self._until(rank, all_progress, stop) for rank in range(self._wire.workers)]
        busy = all(all_progress[rank].heavy < untils[rank] for rank in self._wire.others)
        self._job.kernel.heavy = math.inf if busy else HEAVY
        own, others = untils[self._wire.rank], [all_progress[rank] for rank in self._wire.others]
        felt = min(other.quiet if self._quiet else other.felt for other in others)
        ahead = own if careful else min(stop, felt, *(packet.tie for packet in packets.values()))
        return Window(own, ahead, min(other.lanes for other in others))

    def _until(self, rank: int, all_progress: list[WorkerProgress], stop: float) -> float:
        """Return the virtual time before which worker ``rank`` may run all its events."""
        others = [progress for other, progress in enumerate(all_progress) if other != rank]
        if self._quiet and rank:
            return min(stop, *(min(other.quiet, other.lanes + self._horizon) for other in others))
        return min(stop, *(min(other.felt, other.voted) for other in others))

    def _progress_of(self, rank: int, packets: dict[int, Packet]) -> WorkerProgress:
        """Return when worker ``rank`` next has an event and can affect others, counting messages
        just sent."""
        own = packets[rank].progress
        bounds = [packet.sent_bounds[rank] for packet in packets.values()]
        first, felt, quiet = (min(times) for times in zip(*bounds, strict=True))
        return WorkerProgress(
            min(own.next, first), min(own.felt, felt), min(own.quiet, quiet), own.lanes, own.voted, own.heavy
        )

    def _exchange(self) -> dict[int, Packet]:
        """Exchange packets with the other workers. Returns them by worker, including this one's."""
        job, nobody = self._job, (math.inf, math.inf, math.inf)
        sent_bounds = [nobody] * self._wire.workers
        for rank, out in self._out.items():
            sent_bounds[rank] = (out.first, out.felt, out.quiet)
        careful = job.careful() != frozenset()
        over, tie = (math.inf, math.inf) if job.hub is None else (job.hub.over, job.tie())
        if self.interrupted:
            over = 0.0  # ends all workers
        common = (self._own_progress(), sent_bounds, careful, self._heeded(), tie, over)
        raw = {}
        for rank, out in self._out.items():
            raw[rank] = encode(Packet(*common, out.deliveries, out.messages, out.hub_messages))
            self._out[rank] = Outbox()
        found = {rank: decode(packet) for rank, packet in self._wire.exchange(raw).items()}
        self.windows += 1
        for rank in sorted(found):
            self._take_in(found[rank])
        found[self._wire.rank] = Packet(*common)
        return found

    def _own_progress(self) -> WorkerProgress:
        kernel = self._job.kernel
        leaves, inner = kernel.next_in_lanes
        voted = min(leaves + self._from_leaves, inner + self._lookahead)
        felt, lanes = min(self._felt.soonest(), kernel.felt_from_afar), min(leaves, inner)
        quiet = min(felt, kernel.next_vote + self._horizon)
        heavy = kernel.next_of(HEAVY)
        return WorkerProgress(
            kernel.next_time, min(felt, self._votes_felt.soonest()), quiet, lanes, voted, heavy
        )

    def _heeded(self) -> bool:
        """Whether some leader would send a message to its ranks as soon as all of them have voted yes."""
        if not self.is_hub:
            return False
        leaders = [team[0].rank.leader for team in self._job.hosts.teams.values() if 0 in team]
        return any(leader is not None and leader.heeds_a_yes for leader in leaders)

    def _take_in(self, packet: Packet) -> None:
        job = self._job
        messages = [decoded(raw) for raw in packet.messages]
        for delivery in packet.deliveries:
            team = job.hosts.teams.get(delivery.life)
            if team is None:  # its processes are gone; but the others count on an event at that time
                job.kernel.at(delivery.time, lambda event, now: None, None)
            else:
                _deliver(team[delivery.to], delivery, messages[delivery.message])
        for time, word in packet.hub_messages:
            job.due(time, word)


class EffectBounds:
    """Computes how soon this worker's non-ring events, which ``coming`` yields, can affect another worker.

    distances: by position, the least delay until an event there affects another worker. Events without a
               position, such as the hub's, get the smallest of these
    """

    def __init__(self, coming: UpcomingFaults, distances: list[float]) -> None:
        self._coming, self._distances = coming, distances
        self._least = min(distances)
        self._known: dict[float, tuple[int, float]] = {}  # of each time: events looked at, least distance

    def soonest(self) -> float:
        """Return the earliest virtual time at which a queued event can affect another worker. Only early
        events are examined, and each only once."""
        found, known = math.inf, {}
        for time, due, last in self._coming():
            if time + self._least >= found:
                break
            count, least = self._known.get(time, (0, math.inf))
            if count > len(due):  # the list was replaced
                count, least = 0, math.inf
            if least > self._least:
                least = self._closest(due[count::2], least)
            known[time] = (len(due), least)
            found = min(found, time + self._closest(last, least))
        self._known = known
        return found

    def _closest(self, handlers: list[Any], least: float) -> float:
        distances = self._distances
        for handler in handlers:
            address = getattr(getattr(handler, "__self__", None), "address", None)
            if address is None:
                return self._least
            if distances[address[1]] < least:
                least = distances[address[1]]
        return least


def _deliver(process: Process, delivery: Delivery, message: m.Message) -> None:
    """Schedule a message from another worker, in the order that it would have within one worker."""
    source, kernel = (delivery.life[0], delivery.source), process.job.kernel
    event = e.Received(source, message)
    if delivery.ordered:
        kernel.in_order(delivery.time, source, process.handler, event)
        return
    if type(message) is m.Vote:
        kernel.vote(delivery.time, process.handler, event)
        return
    if type(message) is m.Seal:
        process.lane.voting = True
    kernel.at(delivery.time, process.handler, event)

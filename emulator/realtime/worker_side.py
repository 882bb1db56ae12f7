"""A worker of a real-time run: the host of whole replicas.

The link between two workers represents all connections between their ranks. It is reset when a worker is
killed, and silent while one is stopped.
"""

from __future__ import annotations

import multiprocessing
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol.ids import Address, Position, Replica
from ftruntime.wire import Dial, Endpoint

from ..job import link_errors as broken_links
from ..job.commands import SEES_DEATH_S, HubMessage, Life, Report
from ..job.process import RING
from . import envelopes as w
from .remote_hub import RemoteHub
from .side import LOOKS_EVERY_S, LOOPBACK, Side

if TYPE_CHECKING:
    from ..emulation import Emulation
    from ..job.process_state import ProcessState

BEATS_EVERY_S = 0.5


class HubAddress(NamedTuple):
    """What a worker needs to reach its hub."""

    port: int
    token: bytes


class WorkerSide(Side):
    """A worker's links to the hub and to other workers.

    hub:    the proxy through which local replica leaders call the coordinating process
    where:  the worker of each replica that is not run here
    """

    is_hub = False

    def __init__(self, number: int, hub: HubAddress, speed: float, ranks: int, zero: float | None) -> None:
        super().__init__(number, 0, hub.token, speed)
        self.positions: Sequence[Position] = range(ranks)
        self.zero = zero
        self.hub = RemoteHub(lambda envelope: self.say(0, envelope), lambda: self.job.kernel.now)
        self.where: dict[Replica, int] = {}
        self.finished = False
        self._ports = {0: hub.port}  # of the processes that this one dials; the others dial it
        self._parent = multiprocessing.parent_process()
        self._reported_ready: tuple[int, ...] = ()

    def begin(self, job: Emulation) -> None:
        self.attach(job)
        job.elsewhere = self
        self.expect(0)
        self.say(0, w.Listening(self.until, self.port))
        self._dial(0)
        self._beat()

    def next(self, stop: float) -> tuple[float] | None:
        """Run one turn of the event loop. Return the virtual time to run up to, or None at the end."""
        self.turn()
        # Possibly before any link was up (!).
        orphaned = self._parent is not None and not self._parent.is_alive()
        if self.finished or orphaned:
            return None
        return (self.advance(),)

    def leave(self, envelope: w.AnyEnvelope, seconds: float) -> None:
        """Send the final ``envelope`` to the hub; wait at most ``seconds`` until the hub hangs up."""
        self.say(0, envelope)
        self._send()
        limit = time.monotonic() + seconds
        while 0 in self.links and time.monotonic() < limit:
            self._receive(LOOKS_EVERY_S)

    # -- sending --------------------------------------------------------------------------------------

    def carry(self, process: ProcessState, to: Address, message: m.Message, arrival: float) -> bool:
        """Send a message to a rank of another replica; False if no reachable worker runs it."""
        number = self.where.get(to[0])
        if number is None or number not in self.links:
            return False
        self.say(number, w.RankMessage(arrival, process.address, process.incarnation, to, message))  # type: ignore[arg-type]
        return True

    def died(self, process: ProcessState, now: float) -> None:
        """Tell the other workers that ``process`` has ended, so that its peers there see a reset."""
        for number in self.links:
            if number:
                self.say(number, w.Reset(now, process.address, process.incarnation))

    def ended(self, life: Life, now: float) -> None:
        """Tell the hub that all processes of ``life`` have ended."""
        self.say(0, w.LifeEnded(now, life))

    def report(self, report: Report, now: float) -> None:
        self.say(0, w.HostReport(now + SEES_DEATH_S, report))

    def command(self, command: HubMessage, now: float) -> None:
        raise AssertionError("only the hub commands")

    def tell(
        self, process: ProcessState, to: Address, message: m.Message, arrival: float, ordered: bool
    ) -> None:
        raise AssertionError("all ranks of a replica are run by one worker")

    # -- links ---------------------------------------------------------------------------------------------

    def _dial(self, other: int) -> None:
        """Dial process ``other`` until the link is up, or the hub has announced its replacement."""

        def failed(reason: str) -> None:
            self._loop.after(LOOKS_EVERY_S, lambda: self._dial(other))

        if other in self._ports:
            endpoint = Endpoint(LOOPBACK, self._ports[other])
            Dial(self._loop, endpoint, self.token, self._me, w.decode, self._met, failed)

    def _beat(self) -> None:
        self.say(0, w.Heartbeat(self.until))
        self._loop.after(BEATS_EVERY_S, self._beat)

    def connected(self, other: int) -> None:
        self._look_ready()

    def _look_ready(self) -> None:
        """Send Ready once all announced peers are connected."""
        peers = tuple(sorted(set(self.where.values())))
        if peers != self._reported_ready and all(peer in self.links for peer in peers):
            self._reported_ready = peers
            self.say(0, w.Ready(self.until, peers))

    def lost(self, other: int) -> None:
        """Reset the connections between the local ranks and the ranks of the lost worker ``other``.

        If only the network failed, both workers reconnect. If the worker is dead, the hub announces its
        replacement.
        """
        if other == 0:
            self.finished = True  # the hub is gone
            return
        self._dial(other)
        self._reset_ranks([replica for replica, number in self.where.items() if number == other])

    def _reset_ranks(self, replicas: Sequence[Replica]) -> None:
        """Tell each rank of this worker that its connections with ``replicas`` were reset."""
        job = self.job
        for replica in replicas:
            for (_, position), process in list(job.processes.items()):
                life = job.hosts.known((replica, position))
                job.kernel.at(self.until, process.handler, e.PeerLost(replica, life, "connection reset"))

    # -- receiving --------------------------------------------------------------------------------------

    def hear(self, other: int, envelope: w.AnyEnvelope) -> None:
        HEAR[type(envelope)](self, envelope)

    def _parcel(self, envelope: w.RankMessage) -> None:
        job, due = self.job, max(envelope.time, self.until)
        job.hosts.saw(envelope.source, envelope.incarnation)
        target, message = job.processes.get(envelope.to), envelope.message
        if target is None or not target.alive or not target.incarnation:
            number = self.where.get(envelope.source[0])
            if number is not None:
                self.say(number, w.Refused(due, envelope.source, envelope.to, job.hosts.known(envelope.to)))
        elif type(message) is m.Chunk:
            target.lane.at(due, target.chunk_handler, message)
        else:
            at = target.lane.at if type(message) in RING else job.kernel.at
            handlers = {m.Tap: target.on_tap, m.RangeData: target.on_range}
            at(due, handlers.get(type(message), target.handler), e.Received(envelope.source, message))

    def _refused(self, envelope: w.Refused) -> None:
        process = self.job.processes.get(envelope.to)
        if process is not None:
            due = max(envelope.time, self.until)
            broken_links.refused_by(process, envelope.peer[0], envelope.incarnation, due, self.job.kernel.now)

    def _reset(self, envelope: w.Reset) -> None:
        (replica, position), job = envelope.address, self.job
        job.hosts.saw(envelope.address, envelope.incarnation)
        lost = e.PeerLost(replica, envelope.incarnation, "connection reset")
        for address, process in list(job.processes.items()):
            if address[1] == position:
                self.at(envelope, process.handler, lost)

    def _peer(self, envelope: w.Peer) -> None:
        before = self.where.get(envelope.replicas[0])
        self.where.update(dict.fromkeys(envelope.replicas, envelope.number))
        if before is not None:
            self._ports.pop(before, None)
            if before in self.links:  # that worker is gone, but the reset has not come through
                self.drop(before)
                self._reset_ranks(envelope.replicas)
        if envelope.port is not None:
            self._ports[envelope.number] = envelope.port
            self._dial(envelope.number)
        self._look_ready()  # it may have dialled before it was announced

    def _begin(self, envelope: w.Begin) -> None:
        self.zero = envelope.zero

    def _commanded(self, envelope: w.HubCommand) -> None:
        self.at(envelope, self.job.hear, envelope.command)

    def _answered(self, envelope: w.StoreAnswer) -> None:
        self.at(envelope, self.hub.answered, envelope)

    def _changed(self, envelope: w.StoreChange) -> None:
        self.at(envelope, self._watched, envelope)

    def _watched(self, envelope: w.StoreChange, now: float) -> None:
        team = self.job.hosts.teams.get(envelope.life, {})
        if 0 in team:
            team[0].watched(envelope.change, now)

    def _finish(self, envelope: w.Finish) -> None:
        self.finished = True


HEAR: dict[type[Any], Callable[[WorkerSide, Any], None]] = {
    w.RankMessage: WorkerSide._parcel,
    w.Refused: WorkerSide._refused,
    w.Reset: WorkerSide._reset,
    w.Peer: WorkerSide._peer,
    w.Begin: WorkerSide._begin,
    w.HubCommand: WorkerSide._commanded,
    w.StoreAnswer: WorkerSide._answered,
    w.StoreChange: WorkerSide._changed,
    w.Finish: WorkerSide._finish,
}

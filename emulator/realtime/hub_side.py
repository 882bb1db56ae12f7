"""The coordinating process (hub) of a real-time run. It runs the store and the launchers, but no ranks.

It reports dead workers to the launchers. Stopped or unreachable workers are only logged as faults, so that
the log explains their consequences.
"""

from __future__ import annotations

import itertools
import secrets
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from faultinject import AnyFault
from faultinject import vocabulary as v
from ftruntime.protocol import effects as f
from ftruntime.protocol import store as s
from ftruntime.protocol.ids import Replica

from ..job.commands import COMMAND_S, Command, End, HubMessage, Inject, Life, Start
from ..job.hub import Hub
from ..workers.errors import WorkersError
from . import envelopes as w
from .side import LOOKS_EVERY_S, Side

if TYPE_CHECKING:
    from ..emulation import Emulation

LEAVES_S = 5.0  # timeout for a worker's Farewell
CUT_OFF_S = 3.0  # a running worker that is silent for this long counts as partitioned
MOST_EARLY = 3  # limit on consecutive workers of the same replicas that die before connecting


class Worker(Protocol):
    """A worker process, as the hub sees it."""

    number: int
    replicas: tuple[Replica, ...]

    @property
    def dead(self) -> bool: ...
    @property
    def stopped(self) -> bool: ...
    @property
    def how(self) -> str: ...


class Leader:
    """Holds the status of a leader in a worker process, as its last report to the hub gave it."""

    alive = True

    def __init__(self, said: w.LeaderNote) -> None:
        status = said.leader
        self.life, self.address = status.life, (status.life[0], 0)
        self.incarnation, self.at_step = status.incarnation, status.step
        self.trains, self.leads = status.trains, status.leads


class HubSide(Side):
    """Manages the connections from a real-time run's coordinating process (the hub) to its workers.

    start:     starts a worker, given its number, its replicas, and the clock's reading at virtual time 0
    final_states:  a row for each leader, once the workers have been shut down
    gone:      the numbers of the workers that sent Farewell
    farewells: the Farewell messages of the workers that ended by themselves
    """

    is_hub = True
    positions = ()

    def __init__(
        self,
        port: int,
        speed: float,
        shares: list[tuple[Replica, ...]],
        seconds: float,
        start: Callable[[int, tuple[Replica, ...], float | None], Worker],
        bury: Callable[[Any], object],
    ) -> None:
        super().__init__(0, port, secrets.token_bytes(), speed)
        self._shares, self._seconds, self._start, self._bury = shares, seconds, start, bury
        self.workers: dict[int, Worker] = {}  # by number
        self.final_states: list[list[Any]] = []
        self.farewells: list[w.Farewell] = []
        self._numbers = itertools.count(1)
        self._leaving = False
        self.gone: set[int] = set()  # workers that sent Farewell
        self._early: dict[tuple[Replica, ...], int] = {}  # workers that died before they had met the others
        self._ports: dict[int, int] = {}  # of the workers that are connected
        self._ready: dict[int, tuple[int, ...]] = {}
        self._over: dict[Replica, int] = {}  # the last life of each that has ended
        self._stopped: dict[int, float] = {}  # since when each worker is stopped
        self._cut: dict[int, float] = {}  # since when each running worker is silent
        self._look = 0.0

    def begin(self, job: Emulation) -> None:
        """Start all workers. Raises WorkersError if they do not connect."""
        self.attach(job)
        job.away = self
        self.hub = job.the_hub
        self.hub.hears_of_ends = True
        self._gather()

    # -- turns -------------------------------------------------------------------------------------------

    def next(self, stop: float) -> tuple[float] | None:
        """Run one turn of the event loop. Return the virtual time up to which events may run, or None if the
        run is over. Raises WorkersError."""
        self.turn()
        self._look_at_workers()
        # Unlike workers, the hub postpones no events: lateness at the store is not a fault.
        self.until = min(max(self.until, self.now()), stop)
        over = self.interrupted or self.until >= min(stop, self.hub.over)
        return None if over else (self.until,)

    def _gather(self) -> None:
        """Start all workers, wait until they are connected, and then start the clock. Raises WorkersError."""
        for replicas in self._shares:
            self._engage(next(self._numbers), replicas)
        limit = time.monotonic() + self._seconds
        while missing := [number for number in self.workers if not self._connected(number)]:
            names = ", ".join(map(str, missing))
            if dead := [worker for worker in self.workers.values() if worker.dead]:
                raise WorkersError(f"worker {dead[0].number} {dead[0].how} before it had met the others")
            if time.monotonic() > limit:
                raise WorkersError(
                    f"workers {names} did not come within {self._seconds:g} s: is the machine overloaded? "
                    "Raise --worker-timeout"
                )
            self.turn()
        self.zero = time.monotonic()
        for number in self.workers:
            self.say(number, w.Begin(0.0, self.zero))

    def _connected(self, number: int) -> bool:
        return number in self._ports and set(self._ready.get(number, ())) >= set(self.workers) - {number}

    def _engage(self, number: int, replicas: tuple[Replica, ...]) -> None:
        self.workers[number] = self._start(number, replicas, self.zero)
        self.expect(number)

    # -- dead and stopped workers ----------------------------------------------------------------------

    def _look_at_workers(self) -> None:
        if time.monotonic() < self._look:
            return
        self._look = time.monotonic() + LOOKS_EVERY_S
        for worker in list(self.workers.values()):
            if worker.dead:
                self.lost(worker.number)
            elif worker.stopped and worker.number not in self._stopped:
                self._stopped[worker.number] = self.until
                self.job.kernel.at(self.until, self._stands, worker)
            elif not worker.stopped and worker.number in self._stopped:
                since = self._stopped.pop(worker.number)
                self.heard.pop(worker.number, None)  # the stop explains its silence so far
                self.job.kernel.at(self.until, self._goes_on, (worker, since))
            if self.zero is not None and worker.number in self.workers:
                self._listen(worker)

    def _listen(self, worker: Worker) -> None:
        """Note when ``worker`` falls silent or is heard again. Workers send at least twice a second."""
        heard = self.heard.get(worker.number)
        silent = heard is not None and time.monotonic() - heard > CUT_OFF_S
        if silent and worker.number not in self._cut and not worker.stopped:
            self._cut[worker.number] = self.until
            self.job.kernel.at(self.until, self._is_cut, worker)
        elif not silent and worker.number in self._cut:
            self._heard_again(worker)

    def _heard_again(self, worker: Worker) -> None:
        since = self._cut.pop(worker.number)
        self.job.kernel.at(self.until, self._is_back, (worker, since))

    def _partition(self, worker: Worker, since: float, duration: float) -> v.Partition:
        others = (r for r in range(self.job.config.replicas) if r not in worker.replicas)
        groups: tuple[v.Group, ...] = ((*others, "store"), worker.replicas)
        return v.Partition(groups=groups, at=since, duration=duration)

    def _is_cut(self, worker: Worker, now: float) -> None:
        groups = self._partition(worker, now, 1.0).groups
        self.job.log(["fault", now, {"kind": "partition", "groups": groups, "at": now}])

    def _is_back(self, which: tuple[Worker, float], now: float) -> None:
        (worker, since), injector = which, self.job.injector
        fault = self._partition(worker, since, now - since)
        self.job.log(["heal", now, {"kind": "partition", "groups": fault.groups}])
        injector.happened.append(fault)
        injector.last_ended = max(injector.last_ended, now)

    def _stands(self, worker: Worker, now: float) -> None:
        for replica in worker.replicas:
            self.job.log(["fault", now, {"kind": "pause", "replica": replica, "at": now}])

    def _goes_on(self, which: tuple[Worker, float], now: float) -> None:
        (worker, since), injector = which, self.job.injector
        for replica in worker.replicas:
            self.job.log(["heal", now, {"kind": "pause", "replica": replica}])
            injector.happened.append(v.Pause(replica=replica, at=since, duration=now - since))
        injector.last_ended = max(injector.last_ended, now)

    def lost(self, other: int) -> None:
        """Replace a dead or unusable worker. Raises WorkersError if it failed by itself or during
        start-up."""
        worker = self.workers.pop(other, None)
        if worker is None:
            return
        self.drop(other)
        self._bury(worker)
        self._stopped.pop(other, None)
        has_met = self._ports.pop(other, None) is not None
        if other in self._cut:
            self._heard_again(worker)  # end its logged partition
        if self._leaving:
            return
        self._early[worker.replicas] = 0 if has_met else self._early.get(worker.replicas, 0) + 1
        if self.zero is None or self._early[worker.replicas] >= MOST_EARLY:
            raise WorkersError(f"worker {other} {worker.how} before it had met the others")
        self.job.kernel.at(self.until, self._died, worker)
        self._engage(next(self._numbers), worker.replicas)

    def _died(self, worker: Worker, now: float) -> None:
        launcher = self.hub.launcher
        for replica in worker.replicas:
            self._crashed(replica, f"worker {worker.number} {worker.how}", now)
            self._over[replica] = launcher.lives[replica] - 1
            launcher.host_lost(replica, now)

    def _crashed(self, replica: Replica, cause: str, now: float) -> None:
        incarnations = self.hub.launcher.incarnations(replica)
        for position in range(self.job.config.ranks_per_replica):
            self.job.injector.noted(v.Crash(rank=(replica, position), at=now), now)
            for incarnation in incarnations:
                self.job.log(["crash", now, replica, incarnation, position, cause])

    # -- sending ----------------------------------------------------------------------------------------

    def command(self, command: Command, now: float) -> None:
        """Send a command to the affected workers. ``Inject`` commands are skipped: ``inject`` sends those."""
        if isinstance(command, Inject):
            return
        concerned = [command.life[0]] if isinstance(command, Start | End) else None
        for worker in self.workers.values():
            if concerned is None or concerned[0] in worker.replicas:
                self.say(worker.number, w.HubCommand(now + COMMAND_S, command))

    def inject(self, faults: tuple[AnyFault, ...], now: float) -> None:
        """Make ``faults`` take effect now on the processes of all workers."""
        for number in self.workers:
            self.say(number, w.HubCommand(now, Inject(faults)))

    def report(self, report: HubMessage, now: float) -> None:
        raise AssertionError("only hosts report")

    def tell(self, *_: object) -> None:
        raise AssertionError("the hub has no ranks")

    # -- receiving --------------------------------------------------------------------------------------

    def hear(self, other: int, envelope: w.AnyEnvelope) -> None:
        HEAR[type(envelope)](self, other, envelope)

    def connected(self, other: int) -> None:
        """Close the new connection to worker ``other`` if that worker was replaced during the handshake."""
        if other not in self.workers:
            self.drop(other)

    def _listens(self, other: int, envelope: w.Listening) -> None:
        """Announce the new worker ``other`` to the existing workers, and send their ports to ``other`` so
        that it can connect to them."""
        for number, port in self._ports.items():
            self.say(number, w.Peer(self.until, other, self.workers[other].replicas))
            self.say(other, w.Peer(self.until, number, self.workers[number].replicas, port))
        self._ports[other] = envelope.port

    def _is_ready(self, other: int, envelope: w.Ready) -> None:
        self._ready[other] = envelope.peers

    def _asked(self, other: int, envelope: w.StoreRequest) -> None:
        self.at(envelope, self._submit, (other, envelope))

    def _submit(self, which: tuple[int, w.StoreRequest], now: float) -> None:
        other, envelope = which

        def reply(answer: s.Answer, at: float) -> None:
            self.say(other, w.StoreAnswer(at, envelope.number, answer))

        self.hub.submit(envelope.replica, envelope.request, reply)

    def _watches(self, other: int, envelope: w.StoreWatch) -> None:
        life = envelope.life
        if life[1] != self.hub.launcher.lives[life[0]] - 1:
            return  # another life has its place already

        def deliver(change: s.Change, at: float) -> None:
            self.say(other, w.StoreChange(at, life, change))

        self.hub.store.watch(life[0], deliver)

    def _said(self, other: int, envelope: w.LeaderNote) -> None:
        self.at(envelope, self._says, envelope)

    def _says(self, envelope: w.LeaderNote, now: float) -> None:
        leader = Leader(envelope)
        replica, life = leader.life
        if life <= self._over.get(replica, -1):
            return
        if envelope.note:
            self.hub.noted(leader, f.Note(envelope.what, envelope.round), now)
        elif envelope.what == "computing":
            self.hub.computing(leader, envelope.round, max(envelope.ready, now), now)
        else:
            SAYS[envelope.what](self.hub, leader, envelope.round, now)

    def _reported(self, other: int, envelope: w.HostReport) -> None:
        self.at(envelope, self.job.hear, envelope.report)

    def _ended(self, other: int, envelope: w.LifeEnded) -> None:
        self.at(envelope, self._has_ended, envelope.life)

    def _has_ended(self, life: Life, now: float) -> None:
        self._over[life[0]] = max(life[1], self._over.get(life[0], -1))
        self.hub.launcher.ended(life, now)

    def _farewell(self, other: int, envelope: w.Farewell) -> None:
        self.farewells.append(envelope)
        self.gone.add(other)
        self.drop(other)

    def _beat(self, other: int, envelope: w.Heartbeat) -> None:
        """Ignore a heartbeat, since its time of arrival has been noted already."""

    # -- the end --------------------------------------------------------------------------------------------

    def see_off(self) -> float:
        """Shut all workers down. Returns the run's end time, which no log entry exceeds."""
        self._leaving, limit = True, time.monotonic() + LEAVES_S
        for number in self.workers:
            self.say(number, w.Finish(self.until))
        while time.monotonic() < limit and self._waits():
            self.turn()
        self.final_states = sorted(row for envelope in self.farewells for row in envelope.final_states)
        return max([self.until, self.now(), *(envelope.time for envelope in self.farewells)])

    def _waits(self) -> bool:
        """Whether any worker is still running and has not yet sent its final message, ``Farewell``."""
        return any(
            number not in self.gone and not worker.stopped and not worker.dead
            for number, worker in self.workers.items()
        )


HEAR: dict[type[Any], Callable[[HubSide, int, Any], None]] = {
    w.Listening: HubSide._listens,
    w.Ready: HubSide._is_ready,
    w.StoreRequest: HubSide._asked,
    w.StoreWatch: HubSide._watches,
    w.LeaderNote: HubSide._said,
    w.HostReport: HubSide._reported,
    w.LifeEnded: HubSide._ended,
    w.Farewell: HubSide._farewell,
    w.Heartbeat: HubSide._beat,
}
SAYS: dict[str, Callable[[Hub, Any, int, float], None]] = {
    "reducing": Hub.reducing,
    "reduced": Hub.reduced,
    "applying": Hub.applying,
}

"""The state of one emulated process, and the interfaces that it needs from its job.

``process.py`` adds the behaviour. Its helpers, such as ``link_errors.py``, depend only on this state.
``Emulation`` implements ``JobOfProcess``.
"""

import abc
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from faultinject import AnyFault, Phase
from ftruntime.log.eventlog import Entry
from ftruntime.protocol import effects as f
from ftruntime.protocol import messages as m
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.geometry import Geometry
from ftruntime.protocol.ids import Address, Incarnation, MemberId, Position, Replica, Round
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.rank import Rank
from ftruntime.protocol.task import Task

from ..cluster.consensus_store import EmulatedStore
from ..cluster.network import Network
from ..devices.checkpoint_storage import Storage
from ..devices.corpus import Samples
from ..devices.fingerprint import FingerprintDevice
from ..engine.kernel import Handler, Kernel, Lane
from .commands import Command, Life, Report
from .fault_state import ProcessFaults
from .ftar_model import FtarModel
from .ring_buffers import RingBuffers


class ProcessState(abc.ABC):
    """Holds the state of a rank's process. It is ``alive`` until it crashes or is ended.

    stuck:  whether it hangs, and so handles no event
    leads:  whether it is its replica's leader: at position 0, and not presumed dead
    mates:  the processes of the same life of its replica, by position
    faults: its fault state; None while it is healthy
    ftar:   its all-reduce, if that runs beside the protocol as on GPUs
    sent:   the number of messages that it has sent
    weight: the number of identical positions that it represents (``folding.py``)
    """

    __slots__ = (
        "address", "alive", "backlog", "chunk_handler", "computing", "deaf", "device", "handler",
        "hear_chunk", "host_free", "job", "lane", "leads", "life", "mates", "no_at", "near", "faults",
        "pending", "rank", "reported", "rings", "sent", "source", "stall", "step", "stuck", "tapped",
        "unsent", "warm_at", "weight", "ftar", "_began_at", "_step_s",
    )  # fmt: skip

    def __init__(
        self, job: JobOfProcess, rank: Rank, device: FingerprintDevice, address: Address, life: Life
    ) -> None:
        self.job, self.rank, self.device, self.address, self.life = job, rank, device, address, life
        self.alive, self.stuck, self.stall = True, False, False
        self.leads = address[1] == 0
        self.mates: Mapping[Position, ProcessState] = {}
        self.near: dict[Position, tuple[float, Handler | None]] = {}  # to each mate: latency, handler
        self.unsent: dict[Address, deque[m.Message]] = {}  # to mates, over links that fail
        self.lane = job.lanes[address[1]]
        self.deaf = False  # dead, stuck or paused
        self.faults: ProcessFaults | None = None
        self.step: Callable[[Any, float], list[f.Effect]] = rank.step
        self.hear_chunk: Callable[[Replica, m.Chunk, float], list[f.Effect]] = rank.chunk
        self.ftar: FtarModel | None = None
        if job.config.ftar.sums != "ring":
            self.ftar = ftar = FtarModel(job.config)
            self.step, self.hear_chunk = partial(ftar.step, rank), partial(ftar.chunk, rank)
        self.backlog: list[tuple[Handler, Any]] | None = None  # while paused
        self.rings: dict[Round, RingBuffers] = {}
        self.computing: Round = -1
        self.pending: list[Any] | None = None  # the log entry of a change that the device carries out
        self.tapped: Any = None  # data of the message that is being handled
        self.reported: dict[Replica, float] = {}  # link failures that are on their way to the protocol
        self.source = ""  # where the staged state comes from
        self.host_free = 0.0
        self.warm_at = 0.0  # end of its warm-up: compiling, allocating, connecting
        self._began_at = 0.0  # when a leader began its newest round
        self._step_s: float | None = None  # how long that took, until its protocol is told
        self.no_at = 0.0  # arrival time of its last no vote
        self.sent, self.weight = 0, 1
        self.handler: Handler = self.handle
        self.chunk_handler: Handler = self.on_chunk

    @property
    def member(self) -> MemberId:
        return self.rank.member.me

    @property
    def incarnation(self) -> Incarnation:
        return self.rank.member.me.incarnation

    def entry(self, kind: str, now: float, *fields: object) -> list[Any]:
        """Return an entry of the event log about this rank."""
        return [kind, now, self.address[0], self.incarnation, self.address[1], *fields]

    def log_crash(self, cause: str, now: float) -> None:
        """Log a crash, unless the process has not yet registered with the store."""
        if self.incarnation:
            self.job.log(self.entry("crash", now, cause))

    @abc.abstractmethod
    def handle(self, event: Any, now: float) -> None:
        """Give ``event`` to the rank's protocol, and carry out the effects that it returns."""

    @abc.abstractmethod
    def on_chunk(self, chunk: m.Chunk, now: float) -> None:
        """Put a chunk from the left neighbour into its receive slot, and tell the protocol."""

    @abc.abstractmethod
    def tell_mate(self, to: Address, hearer: Handler | None, message: m.Message, arrival: float) -> None:
        """Deliver ``message`` within the replica. ``hearer`` is the receiver's handler, or None if remote."""

    @abc.abstractmethod
    def on_changed(self, event: Any, now: float) -> None:
        """Log that the device has finished an optimizer step or loaded a state, and tell the protocol."""

    @abc.abstractmethod
    def die_of(self, reason: str, now: float) -> None:
        """The device or the host failed: report a fatal error to the protocol, which ends the process."""


# -- what a process asks of its job -----------------------------------------------------------------------


class HostsOfProcess(Protocol):
    """Starts and ends processes."""

    warm_up: list[float]

    def known(self, address: Address) -> Incarnation: ...
    def crashed(self, process: Any, cause: str, now: float) -> None: ...
    def report_heartbeat(self, process: Any, now: float) -> None: ...
    def report_wait(self, process: Any, until: float, now: float) -> None: ...
    def left(self, process: Any, reason: str, restart: bool, now: float) -> None: ...


class HubOfLeaders(Protocol):
    """Receives leaders' phase reports and store requests."""

    store: EmulatedStore

    def noted(self, leader: ProcessState, note: f.Note, now: float) -> None: ...

    def computing(self, leader: ProcessState, ready: float, now: float) -> None: ...

    def enters(self, leader: ProcessState, phase: Phase, round: Round, now: float) -> None: ...


class LanesInStep(Protocol):
    """The interface of ``LockStep``, which emulates only one of several identical rings and copies the
    result. ``deferred_lanes`` counts the rings whose copy is still pending."""

    deferred_lanes: int

    def settle(self, lane: Lane) -> None: ...
    def settle_all(self) -> None: ...
    def opened(
        self, position: Position, task: Task, round: Round, shape: Geometry, exchange: Any
    ) -> None: ...


class FoldsOfJob(Protocol):
    """The interface of ``Folds``, which runs one representative for each group of identical positions."""

    def seat(self, process: ProcessState) -> None: ...
    def happens(self, fault: AnyFault) -> None: ...
    def committed(self, round: Round) -> None: ...
    def deliver(self, process: ProcessState, to: Address, message: m.Message, arrival: float) -> None: ...

    def tell(self, process: ProcessState, to: Address, message: m.Message, now: float) -> None: ...


class Crossing(Protocol):
    """The link to the other processes of an emulation.

    positions:   the positions whose ranks this process runs
    is_hub:      whether this process runs the job's store and launchers
    over:        the virtual time at which the run is over, as far as it is known
    interrupted: whether the run is to end when the processes next synchronize
    """

    is_hub: bool
    over: float
    interrupted: bool

    @property
    def positions(self) -> Sequence[Position]: ...
    def begin(self, job: Any) -> None: ...
    def next(self, stop: float) -> tuple[float, ...] | None: ...
    def command(self, command: Command, now: float) -> None: ...
    def report(self, report: Report, now: float) -> None: ...

    def tell(
        self, process: ProcessState, to: Address, message: m.Message, arrival: float, ordered: bool
    ) -> None: ...


class PointsOfJob(Protocol):
    """The interface of ``Points``, which injects faults when processes reach named injection points."""

    def watch(self, process: ProcessState) -> None: ...

    def strike(self, process: ProcessState, name: str, now: float) -> None: ...


class JobOfProcess(Protocol):
    """The interface of the emulated job that a process uses. While ``LockStep`` records a ring's events,
    ``votes`` collects the processes that vote yes."""

    config: JobConfig
    kernel: Kernel
    lanes: list[Lane]
    network: Network
    storage: Storage
    log: Callable[[Entry], None]
    votes: list[ProcessState] | None
    completions: bool
    reset_after_s: float
    storage_s: float
    host_bps: float
    reduce_s: float
    resources_every: int

    @property
    def read(self) -> Callable[[tuple[SampleRange, ...]], Samples]: ...
    @property
    def processes(self) -> Mapping[Address, ProcessState]: ...
    @property
    def hosts(self) -> HostsOfProcess: ...
    @property
    def the_hub(self) -> HubOfLeaders: ...
    @property
    def alike(self) -> LanesInStep: ...
    @property
    def folds(self) -> FoldsOfJob | None: ...
    @property
    def crossing(self) -> Crossing | None: ...
    @property
    def points(self) -> PointsOfJob | None: ...

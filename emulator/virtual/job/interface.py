"""The interfaces by which the parts of a job use each other. ``Emulation`` implements ``EmulatedJob``."""

from collections.abc import Sequence
from typing import Any, Protocol

from faultinject import AnyFault, JobShape
from ftruntime.protocol import messages as m
from ftruntime.protocol.ids import Address, Position, Replica, Round

from ..config.settings import RunSettings
from ..devices.fingerprint import FingerprintDevice
from .commands import Command, Life, Report
from .process import Process
from .process_state import (
    FoldedReplica,
    HostsOfProcess,
    JobOfProcess,
    OtherWorkers,
    PointsOfProcess,
    ProcessState,
)


class HostsOfJob(HostsOfProcess, Protocol):
    """Starts and ends processes. ``teams`` has the processes of each life that has not been ended."""

    teams: dict[Life, dict[Position, Process]]

    def detach(self, replica: Replica) -> list[Process]: ...


class FoldsOfJob(FoldedReplica, Protocol):
    """The interface of ``Folds``, which runs one representative for each group of identical positions."""

    def seat(self, process: Process) -> None: ...
    def happens(self, fault: AnyFault) -> None: ...
    def committed(self, round: Round) -> None: ...
    def deliver(self, process: ProcessState, to: Address, message: m.Message, arrival: float) -> None: ...


class PointsOfJob(PointsOfProcess, Protocol):
    """The interface of ``Points``, which injects faults when processes reach named injection points."""

    def watch(self, process: Process) -> None: ...


class FaultsOfJob(Protocol):
    """The fault injector. ``lasting``: faults that have not ended yet."""

    lasting: list[AnyFault]

    def life_ended(self, ended: Life, now: float) -> None: ...


class Crossing(OtherWorkers, Protocol):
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


class EmulatedJob(JobOfProcess, Protocol):
    """The interface of ``Emulation`` that its components, such as hosts and the fault injector, use.

    positions:  the positions that this worker runs
    zombies:    leaders that were taken for dead
    """

    settings: RunSettings
    shape: JobShape
    positions: Sequence[Position]
    processes: dict[Address, Process]
    zombies: list[Process]
    messages_of_the_dead: int

    @property
    def now(self) -> float: ...
    @property
    def hosts(self) -> HostsOfJob: ...
    @property
    def folds(self) -> FoldsOfJob | None: ...
    @property
    def points(self) -> PointsOfJob | None: ...
    @property
    def injector(self) -> FaultsOfJob: ...

    def running_replicas(self) -> list[Replica]: ...
    def make_device(self, replica: Replica, position: Position) -> FingerprintDevice: ...
    def command(self, command: Command, now: float) -> None: ...
    def report(self, report: Report, now: float) -> None: ...
    def reached(self, point: str, address: Address, now: float) -> None: ...
    def inject(self, faults: tuple[AnyFault, ...], now: float) -> None: ...
    def damage(self, position: Position, damage: Any) -> None: ...

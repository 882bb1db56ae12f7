"""The interfaces by which the parts of a job use each other. ``Emulation`` implements ``EmulatedJob``."""

from collections.abc import Sequence
from typing import Protocol

from faultinject import AnyFault, JobShape
from ftruntime.protocol.ids import Address, Position, Replica

from ..config.settings import RunSettings
from ..devices.fingerprint import FingerprintDevice
from .commands import Command, Life, Report
from .process import Process
from .process_state import HostsOfProcess, JobOfProcess


class HostsOfJob(HostsOfProcess, Protocol):
    """Starts and ends processes. ``teams`` has the processes of each life that has not been ended."""

    teams: dict[Life, dict[Position, Process]]

    def detach(self, replica: Replica) -> list[Process]: ...


class FaultsOfJob(Protocol):
    """The fault injector. ``lasting``: faults that have not ended yet."""

    lasting: list[AnyFault]

    def life_ended(self, ended: Life, now: float) -> None: ...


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
    def hosts(self) -> HostsOfJob: ...
    @property
    def injector(self) -> FaultsOfJob: ...

    def make_device(self, replica: Replica, position: Position) -> FingerprintDevice: ...
    def command(self, command: Command, now: float) -> None: ...
    def report(self, report: Report, now: float) -> None: ...
    def reached(self, point: str, address: Address, now: float) -> None: ...
    def inject(self, faults: tuple[AnyFault, ...], now: float) -> None: ...

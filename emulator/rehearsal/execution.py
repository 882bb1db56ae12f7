"""How the ``Trainer`` of a rehearsed program runs: audited, open to faults, and in miniature if need be."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from typing import ClassVar

from msgspec.structs import asdict, replace

from ftruntime.driver import Driver, Settings, Work
from ftruntime.protocol.config import CatchUp, JobConfig, Timeouts
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.environment import Environment
from ftruntime.train.execution import Execution
from ftruntime.train.ranks import gathered
from ftruntime.train.shelf import TorchShelf
from ftruntime.train.trainee import TorchTrainee

from ..gpu.machine import Machine
from .miniature import Miniature
from .report import Sizes, report
from .settings import Rehearsal
from .striking import StrikingDriver


class RehearsedExecution(Execution):
    rehearsal: ClassVar[Rehearsal]
    machine: ClassVar[Machine]
    _miniature: Miniature | None = None
    _measured = False

    def __init__(self, me: Environment, trainee: TorchTrainee, config: JobConfig) -> None:
        super().__init__(me, trainee, config)
        self.audit = me.journals is not None
        if self.rehearsal.folded or not all(gathered(self._is_small())):
            self._miniature = Miniature(trainee, config.ftar.buckets)
            shapes = [(part.name, part.tensor.shape) for part in trainee.content.parts]
            digest = zlib.crc32(repr(gathered(zlib.crc32(repr(shapes).encode()))).encode())
            self.state_digest = f"miniature-{digest}"

    def _is_small(self) -> bool:
        has_values = all(self.machine.access(tensor).has_values for tensor in self.trainee.tensors)
        return has_values and sum(self.config.ftar.buckets) <= self.machine.compute_bytes

    def driver(self, settings: Settings, shelf: TorchShelf | None) -> Driver:
        position = self.rehearsal.real_ranks.index(settings.position)
        settings = replace(settings, config=self._protocol_config(settings.config), position=position)
        if self._miniature is None:
            driver = StrikingDriver(settings, self.trainee, shelf, self.trainee.place)
        else:
            driver = StrikingDriver(replace(settings, checkpoints=self.me.checkpoints), self._miniature)
        driver.arm(self.rehearsal, self.machine)
        return driver

    def _protocol_config(self, config: JobConfig) -> JobConfig:
        """FTAR's kernels poll the device's memory, which a mock cannot do: something else sums."""
        factor = self.rehearsal.timeout_factor if self.rehearsal.replicas else 1
        if self._miniature is not None:
            ftar = replace(config.ftar, sums="ring", wire_dtype="same", buckets=self._miniature.bucket_bytes)
            config = replace(config, ftar=ftar, catch_up=replace(config.catch_up, ranges=CatchUp().ranges))
        elif not self.trainee.place.near:
            config = replace(config, ftar=replace(config.ftar, sums="nccl", wire_dtype="same"))
        timeouts = Timeouts(**{name: factor * seconds for name, seconds in asdict(config.timeouts).items()})
        ranks = len(self.rehearsal.real_ranks)
        return replace(config, ranks_per_replica=ranks, timeouts=timeouts, stragglers="ignore")

    def works(self, ordered: Iterator[Work]) -> Iterator[Work]:
        for work in ordered:
            flops = self.machine.flops
            yield work if self._miniature is None or work.plan is None else self._miniature.full_size(work)
            if not self._measured:
                self._measure((self.machine.flops - flops) / self.machine.model.peak_flops)

    def _measure(self, step_s: float) -> None:
        self._measured, limit_s = True, self.config.timeouts.round
        sizes = sum(self.config.ftar.buckets), sum(tensor.nbytes for tensor in self.trainee.tensors)
        report(self.rehearsal.folder, Sizes(*sizes, step_s, self._miniature is not None))
        if step_s > limit_s:
            raise ConfigError(
                f"timeouts.round is {limit_s:g} s, and a step needs {step_s:.3g} s even at the peak rate of "
                "the GPU: raise it, or no round will end in time"
            )

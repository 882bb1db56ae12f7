"""Adapts the ``Trainer`` of a rehearsed program: it audits every step, injects faults, and exchanges a
miniature in place of a model that is too large."""

from __future__ import annotations

import threading
import zlib
from collections.abc import Iterator
from functools import partial
from typing import ClassVar

import torch
from msgspec.structs import asdict, replace

from conformance.journals.run_log import Folding, write_folding
from faultinject import kind_of
from ftruntime.driver import Driver, Settings, Work
from ftruntime.protocol.config import CatchUp, JobConfig, Timeouts
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.checkpoints.dcp_storage import TorchShelf
from ftruntime.train.execution import Execution
from ftruntime.train.membership.environment import Environment
from ftruntime.train.model.replica_collectives import gathered
from ftruntime.train.state.trainee import TorchTrainee

from ..gpu.machine import Machine
from .faults import DEVICE_ERRORS, NETWORK_KINDS
from .folded_ranks import FoldedLeader
from .miniature import Miniature
from .report import Sizes, report
from .settings import Rehearsal
from .striking import StrikingDriver


class RehearsedExecution(Execution):
    """The ``Execution`` that a rehearsal installs in the ``Trainer``."""

    rehearsal: ClassVar[Rehearsal]
    machine: ClassVar[Machine]
    _miniature: Miniature | None = None
    _measured = False
    resumes = False  # the driver's configuration and state are not the script's

    def __init__(self, me: Environment, trainee: TorchTrainee, config: JobConfig) -> None:
        super().__init__(me, trainee, config)
        self.audit = me.journals is not None
        # Whole gradients travel beside the connections of the protocol, where no fault would reach them.
        network_fails = any(kind_of(fault) in NETWORK_KINDS for fault in self.rehearsal.faults)
        if self.rehearsal.folded or network_fails or not all(gathered(self._is_small())):
            self._miniature = Miniature(trainee, config.ftar.buckets)
            shapes = [(part.name, part.tensor.shape) for part in trainee.content.parts]
            digest = zlib.crc32(repr(gathered(zlib.crc32(repr(shapes).encode()))).encode())
            self.state_digest = f"miniature-{digest}"

    def _is_small(self) -> bool:
        has_values = all(self.machine.access(tensor).has_values for tensor in self.trainee.tensors)
        return has_values and sum(self.config.ftar.buckets) <= self.machine.compute_bytes

    def driver(self, settings: Settings, shelf: TorchShelf | None) -> Driver:
        """Create a driver that injects faults. At rank 0 of a folded replica it also starts the folded
        ranks."""
        settings = replace(settings, config=self._protocol_config(settings.config))
        kind = StrikingDriver
        if self.rehearsal.folded:
            seating = self.rehearsal.seating(settings.config.fan_out)
            settings = replace(settings, positions=seating.positions)
            kind = StrikingDriver if settings.position else FoldedLeader
            if self.me.journals is not None and settings.position == 0:
                folding = Folding(seating.positions, tuple(seating.sizes), self.rehearsal.real_ranks)
                write_folding(self.rehearsal.folder, folding)
        if self._miniature is None:
            self._driver = kind(settings, self.trainee, shelf, self.trainee.place)
        else:
            self._driver = kind(replace(settings, checkpoints=self.me.checkpoints), self._miniature)
        self._driver.arm(self.rehearsal, self._fail_device)
        return self._driver

    def _fail_device(self, kind: str) -> None:
        self.machine.fault = threading.Event().wait if kind == "hang" else partial(_raise_device_error, kind)

    def _protocol_config(self, config: JobConfig) -> JobConfig:
        """Adapt the job's configuration to mock GPUs, and stretch its timeouts.

        FTAR's kernels poll device memory, which a mock cannot do, so another back end sums the gradients.
        """
        factor = self.rehearsal.timeout_factor if self.rehearsal.replicas else 1
        asked = config
        if self._miniature is not None:
            ftar = replace(config.ftar, sums="ring", wire_dtype="same", buckets=self._miniature.bucket_bytes)
            config = replace(config, ftar=ftar, catch_up=replace(config.catch_up, ranges=CatchUp().ranges))
        elif not self.trainee.place.on_cpu:
            config = replace(config, ftar=replace(config.ftar, sums="nccl", wire_dtype="same"))
        self._note_substitutes(asked, config)
        timeouts = Timeouts(**{name: factor * seconds for name, seconds in asdict(config.timeouts).items()})
        return replace(config, timeouts=timeouts, stragglers="ignore")

    def _note_substitutes(self, asked: JobConfig, used: JobConfig) -> None:
        substitute = self.machine.substitute
        carrier = {"nccl": "the nccl back end over gloo", "ring": "the protocol's ring"}.get(used.ftar.sums)
        if carrier and (asked.ftar.sums != used.ftar.sums or used.ftar.sums == "nccl"):
            substitute(f"all-reduce between replicas ({asked.ftar.sums})", f"not run; {carrier} summed")
        if asked.ftar.wire_dtype != used.ftar.wire_dtype:
            substitute(f"ftar.wire_dtype ({asked.ftar.wire_dtype})", "gradients kept their type")
        if self._miniature is not None:
            substitute("gradients, catch-up and checkpoints", "a miniature of 16 numbers for each bucket")
        if asked.stragglers != "ignore":
            substitute(f"straggler handling ({asked.stragglers})", "turned off")

    def works(self, ordered: Iterator[Work]) -> Iterator[Work]:
        """Yield each work at the model's full size. Raises ConfigError if the first one shows that no step
        can end within the round's timeout."""
        for work in ordered:
            flops = self.machine.flops
            if self._miniature is None or work.plan is None:
                yield work
            else:
                yield self._miniature.full_size(work, self._driver.gradient_ready)
            if not self._measured:
                self._measure((self.machine.flops - flops) / self.machine.model.peak_flops)

    def _measure(self, step_s: float) -> None:
        self._measured = True
        limit_s = self.config.timeouts.round
        sizes = sum(self.config.ftar.buckets), sum(tensor.nbytes for tensor in self.trainee.tensors)
        report(self.rehearsal.folder, Sizes(*sizes, step_s, self._miniature is not None))
        if step_s > limit_s:
            raise ConfigError(
                f"timeouts.round is {limit_s:g} s, and a step needs {step_s:.3g} s even at the peak rate of "
                "the GPU: raise it, or no round will end in time"
            )


def _raise_device_error(kind: str) -> None:
    error = torch.OutOfMemoryError if kind == "out_of_memory" else torch.AcceleratorError
    raise error(f"{DEVICE_ERRORS[kind]} (injected)")

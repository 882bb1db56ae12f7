"""Injects faults into the ranks of a rehearsal, and logs them for ``fthsdp check``."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import msgspec

from conformance.journals.run_log import FAULTS
from faultinject.live.driver import StrikingDriver
from faultinject.live.effects import EFFECTS
from faultinject.live.injector import Injector, Written
from ftruntime.observe import say
from ftruntime.protocol.ids import Address

from .faults import RANK_KINDS, victims
from .report import append_line
from .settings import Rehearsal


class RehearsalInjector(Injector):
    """Injects faults into rank ``address``. Each fault fires at one rank, and stops the rest of
    its replica."""

    def __init__(self, rehearsal: Rehearsal, address: Address) -> None:
        faults = msgspec.to_builtins(rehearsal.faults)
        super().__init__(faults, rehearsal.folder, lambda: address, EFFECTS, rehearsal.started_s)
        self.rehearsal = rehearsal
        self.on_doom: Callable[[], object] = lambda: None
        self._own = [
            victims(each, rehearsal.shape).get(address[0]) == address[1] for each in rehearsal.faults
        ]

    def begins_here(self, index: int) -> bool:
        return self._own[index]

    def part(self, index: int) -> int | None:
        return self.address()[0] if self.faults[index].kind in RANK_KINDS else None

    def claim(self, index: int, point: str, step: int, part: object = None) -> bool:
        """Mark fault ``index`` as injected and log it, or return False if another process already has. The
        fault's end is logged in advance, because this process may die before then."""
        if not super().claim(index, point, step, part):
            return False
        fault = self.faults[index]
        say("fault: {} strikes rank {}/{} at {} of step {}".format(fault.kind, *self.address(), point, step))
        noted: dict[str, Any] = fault if part is None else {"kind": fault.kind, "rank": self.address()}
        append_line(self.folder / FAULTS, ["fault", time.monotonic(), noted])
        if fault.duration is not None:
            lasts_s = fault.duration + (fault.seconds or 0.0)
            append_line(self.folder / FAULTS, ["heal", time.monotonic() + lasts_s, noted])
        return True

    def doom_device(self, kind: str, fault: Written | None = None) -> None:
        super().doom_device(kind, fault)
        self.on_doom()

    def launcher(self) -> int:
        return self.rehearsal.launcher_pid


_injectors: dict[Address, RehearsalInjector] = {}


def injector_of(rehearsal: Rehearsal, address: Address) -> RehearsalInjector:
    """Return this process's injector for the rank ``address``, and create it on first use."""
    if address not in _injectors:
        _injectors[address] = RehearsalInjector(rehearsal, address)
    return _injectors[address]


class RehearsedDriver(StrikingDriver):
    """The driver of a rank on mock GPUs. Of each group of equivalent folded ranks, it waits only for the
    representative."""

    def join(self, injector: RehearsalInjector) -> None:
        """Attach the fault ``injector`` and its rehearsal's settings. Call this before ``start``."""
        self.rehearsal = injector.rehearsal
        if self.rehearsal.folded:
            self.rank.member.hear_only(self.rehearsal.seating(self.config.fan_out).family(self.address[1]))
        self.arm(injector)

    def gradient_ready(self, corpus_digest: int) -> None:
        """Called when the program has computed a step's first gradient bucket. It does nothing here, and
        ``FoldedLeader`` overrides it."""

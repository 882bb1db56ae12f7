"""Connects a simulated script to the judge, to which it reports, and to the faults that it meets."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final

from faultinject.live.driver import PointedDriver

from .injector import Injector
from .judge import Judge
from .plain_loops import Weights
from .system.kernel import kernel

BATCH: Final = 2
EXPORT_S: Final = 0.5


class InjectedError(RuntimeError):
    """The error that a fault raises in a script."""


class Probe:
    """What the script of the running process is told, and calls."""

    def __init__(self, judge: Judge, injector: Injector) -> None:
        self._judge = judge
        self._injector = injector
        self._step_s = judge.history.step_s
        self.rank = next(rank for rank in judge.cluster.ranks if rank.process is kernel.process)
        self.settings = judge.history.settings
        self.samples = judge.history.samples
        self.until = judge.cluster.launch.until
        self.experiment = judge.cluster.launch.experiment
        self.reached("launcher.start")
        self._hang_if_told()

    def reached(self, point: str) -> None:
        self._injector.reached(self.rank, point)

    def begin_step(self, step: int, weights: Weights) -> None:
        self._judge.witness.holds(self.rank, step, weights)
        if step >= self._injector.effects.failing_step:
            self.rank.error = "this step always fails"

    def compute(self) -> None:
        """Take the time of a forward and backward pass, and then hang or fail if a fault says so."""
        self._work(self._step_s)
        if kernel.now < self.rank.waits_until_s:
            kernel.sleep(self.rank.waits_until_s - kernel.now)
        self._hang_if_told()
        if self.rank.error:
            raise InjectedError(f"{self.rank.error} (injected)")

    def evaluate(self) -> None:
        seconds, self.rank.evaluation_s = self.rank.evaluation_s, 0.0
        self._judge.excuses.stall(seconds)
        self.rank.is_paused = True
        self._work(seconds)
        self.rank.is_paused = False

    def updated(self, step: int, before: Weights, samples: Sequence[int], after: Weights) -> None:
        self._judge.witness.updated(self.rank, step, before, samples, after)
        self._judge.check_orders()
        self._judge.check_saving()

    def export(self, step: int, weights: Weights, is_main: bool) -> None:
        """Do what a script does after its loop."""
        state = self._judge.witness.holds(self.rank, step, weights)
        self._work(EXPORT_S)
        if state is not None:
            self._judge.exported(self.rank, state, is_main)

    def _work(self, seconds: float) -> None:
        kernel.process.cpu_s += seconds
        kernel.sleep(seconds)

    def _hang_if_told(self) -> None:
        if self.rank.hangs:
            kernel.sleep(math.inf)


class ProbedDriver(PointedDriver):
    def __init__(self, probe: Probe, *arguments: Any) -> None:
        self._probe = probe
        super().__init__(*arguments)

    def reached(self, name: str) -> None:
        self._probe.reached(name)

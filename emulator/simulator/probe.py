"""Connects a simulated script to the judge, to which it reports, and to the faults that it meets."""

import math
from collections.abc import Sequence
from typing import Any, Final

from msgspec.structs import replace

from faultinject.live.driver import PointedDriver
from ftruntime.driver import Settings
from ftruntime.protocol import effects as f

from . import costs
from .cluster import Wait
from .injector import Injector
from .judge import Judge
from .plain_loops import Weights
from .system.kernel import kernel
from .system.signals import sleep_with_gil

BATCH: Final = 2
SLICE_S: Final = 2.0  # so that long work shows its progress in /proc
EXPORT_S: Final = 0.5
UPLOAD_S: Final = 150.0


class InjectedError(RuntimeError):
    """The error that a fault raises in a script."""


class Probe:
    """What the script of the running process is told, and calls."""

    def __init__(self, judge: Judge, injector: Injector) -> None:
        self._judge = judge
        self._injector = injector
        self.history = judge.history
        self._compile_s = judge.history.compile_s
        self.replayed: set[int] = set()  # the steps that it is about to apply and has not trained
        self.rank = next(rank for rank in judge.cluster.ranks if rank.process is kernel.process)
        self.settings = judge.history.settings
        self.samples = judge.history.samples
        self.until = judge.cluster.launch.until
        self.experiment = judge.cluster.launch.experiment
        # Without a name, a requeue trains a finished job again if it cannot repeat a step of it.
        self.job = f"trial-{self.experiment}" if judge.cluster.launch.way == "alone" else "job"
        self.reached("launcher.start")
        if self.history.start_s:
            self._work(self.history.start_s * kernel.random.uniform(0.8, 1.0))
        self._wait([wait for wait in self.rank.waits if wait.until_s == math.inf])

    def reached(self, point: str) -> None:
        self._injector.reached(self.rank, point)

    def begin_step(self, step: int, weights: Weights) -> None:
        self._judge.observer.holds(self.rank, step, weights)
        self.rank.steps_begun += 1
        if step >= self._injector.effects.failing_step:
            self.rank.error = "this step always fails"

    def compile(self) -> None:
        """Take the time by which the first step of a process is longer."""
        seconds, self._compile_s = self._compile_s, 0.0
        if seconds:
            self._work(seconds)

    def compute(self) -> None:
        """Take the time of a forward and backward pass, and then hang or fail if a fault says so."""
        self.compile()
        self._work(self.history.step_s)
        self._wait(self.rank.waits + self._injector.effects.server_waits)
        self.raise_if(self.rank.error)

    def raise_if(self, error: str) -> None:
        if error:
            self.rank.has_raised = True
            habits, ranks = self.history.habits, self._judge.cluster.launch.ranks
            if "upload" in habits:
                self._delay_exit(costs.PAUSE, UPLOAD_S)
            if "thread" in habits or ("destroy" in habits and ranks > 1):
                self._delay_exit(costs.BLOCKED_EXIT)
            raise InjectedError(f"{error} (injected)")

    def _delay_exit(self, cost: costs.Cost, seconds: float = 0.0) -> None:
        """Charge a wait on top of the error, whose charge has the restart."""
        rank = self.rank
        self._judge.faults.charge(cost._replace(restarts=False), [rank.replica], seconds, [rank])

    def upload(self) -> None:
        """Wait in a handler, as for a slow server. Only another fault may end the rank meanwhile."""
        judge, rank = self._judge, self.rank
        ends_s = kernel.now + UPLOAD_S

        def exited() -> None:
            has_other_error = any(one.has_raised and one is not rank for one in judge.cluster.ranks)
            if kernel.now < ends_s and len(self._injector.injected) == 1 and not has_other_error:
                judge.report("restart", f"{rank.process.name} is ended while it handles its error")

        rank.process.on_exit.append(exited)
        rank.has_left_loop = True
        kernel.sleep(UPLOAD_S)
        self._wait(rank.waits)

    def evaluate(self) -> None:
        """Take the time of an evaluation, which is that of two steps unless a fault gives another."""
        seconds, self.rank.evaluation_s = self.rank.evaluation_s or 2 * self.history.step_s, 0.0
        if self.rank.position == 0:
            cost = costs.SHARDED_PAUSE if "shards" in self.history.habits else costs.PAUSE
            self._judge.faults.charge(cost, [self.rank.replica], seconds, [self.rank], seconds)
            self._judge.account.unsaveable_s += seconds
        self.rank.is_paused = True
        self._work(seconds)
        self.rank.is_paused = False

    def updated(self, step: int, before: Weights, samples: Sequence[int], after: Weights) -> None:
        if self._judge.cluster.launch.way == "alone" and step > self._judge.observer.newest.step:
            self._judge.committed(step, [0])  # it has no store on the disk
        self._judge.observer.updated(self.rank, step, before, samples, after)
        self._judge.check_orders()
        self._judge.check_saving()
        if step in self.replayed and self.history.replay_s:
            self._work(self.history.replay_s)
        self.replayed.discard(step)
        self._wait(self.rank.waits + self._injector.effects.server_waits, is_in_hook=True)

    def shard_ended(self, shard: int, rows: int) -> None:
        self._judge.account.shard_ended(self.rank.replica, shard, has_short_batch=rows % BATCH > 0)

    def drew(self, step: int, samples: Sequence[int], numbers: bytes) -> None:
        self._judge.observer.drew(self.rank, (self.until, step, *samples), numbers)

    def export(self, step: int, weights: Weights, is_main: bool) -> None:
        """Do what a script does after its loop."""
        self.rank.has_left_loop = True
        state = self._judge.observer.holds(self.rank, step, weights)
        earlier = len(self.rank.waits)
        self._work(EXPORT_S)
        self._wait([wait for wait in self.rank.waits[earlier:] if wait.until_s == math.inf])
        if state is not None:
            self._judge.exported(self.rank, state, is_main)

    def _work(self, seconds: float) -> None:
        slices = max(1, math.ceil(seconds / SLICE_S))
        for _ in range(slices):
            kernel.process.cpu_s += seconds / slices
            kernel.sleep(seconds / slices)

    def _wait(self, waits: Sequence[Wait], is_in_hook: bool = False) -> None:
        for wait in waits:
            if wait.is_in_hook != is_in_hook or wait.until_s <= kernel.now:
                continue
            if wait.has_gil:
                sleep_with_gil(wait.until_s - kernel.now)
            elif wait.until_s == math.inf:  # on a line of its own, by which the launcher tells stalls apart
                kernel.sleep(math.inf)
            else:
                kernel.sleep(wait.until_s - kernel.now)


class ProbedDriver(PointedDriver):
    def __init__(self, probe: Probe, settings: Settings, trainee: Any, *arguments: Any) -> None:
        self._probe = probe
        if fetch_s := probe.history.fetch_s:
            settings = replace(settings, bulk_bps=sum(map(len, trainee.state())) / fetch_s)
        super().__init__(settings, trainee, *arguments)

    def _carry_out(self, effects: Sequence[f.Effect]) -> None:
        for plan in (effect.plan for effect in effects if isinstance(effect, f.Apply)):
            if all(member.replica != self._probe.rank.replica for member in plan.contributors):
                self._probe.replayed.add(plan.base.step + 1)
        super()._carry_out(effects)

    def reached(self, name: str) -> None:
        self._probe.reached(name)

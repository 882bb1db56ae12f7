"""Estimates, at several failure rates, whether continuing on fewer GPUs beats waiting for a spare host.

This is a simplified model that does not affect the verdict: spares run out over days, and the chart has over
fifty points, too many to emulate. It reuses the emulator's failures, GPU allocation
(``emulator/virtual/job/gpu_pool.py``) and the planner's division of samples, but charges a fixed time per
restart instead of running the protocol. ``benchmarks/forecasts/gpu_loss.py`` compares it with emulated runs.
"""

import heapq
import math
from collections.abc import Sequence
from functools import lru_cache
from itertools import takewhile
from typing import Literal

import msgspec

from emulator.virtual.config.settings import RunSettings
from emulator.virtual.devices.hardware import NetworkConfig
from emulator.virtual.job.gpu_pool import WHOLE, GpuPool
from faultinject import vocabulary as v
from faultinject.spares import Interruption, broken_gpus
from ftruntime.protocol.batch import microbatch_counts

from .availability import spares_needed
from .emulated import away_seconds, faults_with_repairs, mtbf_seconds, settings_of
from .job import PlannedJob, changed

RATES = (0.5, 1.0, 1.25, 2.0, 4.0)  # multiples of the job's failure rate
DOMAIN_GPUS = (8, 64, 72)
MEASURED_FAILURES = 1000  # for each rate
MOST_WARM_UP_FAILURES = 4000  # drawn before those, until repairs are in their steady state
JOIN_STEPS = 1.0  # half of the step that fails, and half a step until the next plan
ADMISSION_STEPS = 1.0  # in which it computes what another replica has, to compare
ZEROS_STEPS = 1.0  # in which a returning replica sends zeros, and does not train yet


class Policy(msgspec.Struct, frozen=True):
    """Says how a replica reacts to a lost GPU. It shrinks as in the job file's ``shrink`` section, or, if
    ``domain_gpus`` is 0, it restarts."""

    domain_gpus: int = 0
    extra_power: float = 0.0
    unlimited_spares: bool = False
    by: Literal["domain", "gpu"] = "gpu"

    @property
    def name(self) -> str:
        if not self.domain_gpus:
            return "restart, unlimited spares" if self.unlimited_spares else "restart"
        if self.by == "domain":
            return f"leave out a domain of {self.domain_gpus}"
        power = f", +{self.extra_power:.0%} power" if self.extra_power else ""
        return f"nonuniform, {self.domain_gpus} GPUs{power}"

    def settings(self, job: PlannedJob, spares: int, seed: int = 0) -> RunSettings:
        """Return the settings that emulate ``job`` under this policy."""
        shrink = msgspec.structs.replace(
            job.shrink, by=self.by, domain_gpus=self.domain_gpus, extra_power=self.extra_power
        )
        job = changed(job, "runtime.on_gpu_loss", "shrink" if self.domain_gpus else "restart")
        settings = settings_of(msgspec.structs.replace(job, shrink=shrink), seed)
        return msgspec.structs.replace(settings, spare_hosts=2**31 if self.unlimited_spares else spares)


class Curve(Policy, frozen=True):
    """The effective training time of a policy at each failure rate."""

    effective: list[float] = []


class GpuLossEstimate(msgspec.Struct, frozen=True):
    """Holds a curve of training time against failure rate for each way of handling a lost GPU. The first is
    for restarting, and the last for restarting with unlimited spares."""

    failures_a_day: list[float]
    spare_hosts: int
    curves: list[Curve]


def policies(job: PlannedJob) -> list[Policy]:
    """Return the policies for continuing on fewer GPUs that are possible at the job's replica size."""
    sizes, gpus = sorted({*DOMAIN_GPUS, job.shrink.domain_gpus}), job.ranks_per_replica
    powers = sorted({0.0, job.shrink.extra_power})
    left_out = [Policy(size, by="domain") for size in sizes if 2 * size <= gpus]
    return left_out + [Policy(size, power) for power in powers for size in sizes if 2 <= size <= gpus]


def at_rate(job: PlannedJob, rate: float) -> PlannedJob:
    """Return ``job`` with ``rate`` times as many failures, drawn from the published causes."""
    minutes = mtbf_seconds(job) / rate / 60
    return changed(msgspec.structs.replace(job, recorded=()), "failures.mtbf_minutes", minutes)


def failures_until(job: PlannedJob, end_s: float, seed: int = 0) -> list[Interruption]:
    return list(takewhile(lambda faults: (faults[0].at or 0.0) < end_s, faults_with_repairs(job, seed)))


def estimate(job: PlannedJob, stalled: float) -> GpuLossEstimate | None:
    """Estimate the training time for each way of handling a lost GPU, at several failure rates. Return None
    if the model does not apply. ``stalled`` is the emulated share of the time that all replicas wait."""
    repair_s, gaps_s = 3600 * job.failures.repair_hours, [mtbf_seconds(job) / rate for rate in RATES]
    if not policies(job) or 2 * repair_s / min(gaps_s) > MOST_WARM_UP_FAILURES:
        return None
    compared = [Policy(), *policies(job), Policy(unlimited_spares=True)]
    curves = [Curve(*msgspec.structs.astuple(policy)) for policy in compared]
    spares = spares_needed(job) if job.layout.spare_hosts is None else job.layout.spare_hosts
    for rate, gap_s in zip(RATES, gaps_s, strict=True):
        # The length of emulated runs, which limits their failure rate, does not matter here.
        failing = changed(at_rate(job, rate), "run.hours", gap_s / 3600)
        end_s = repair_s + MEASURED_FAILURES * gap_s
        failures = failures_until(failing, end_s)
        for curve in curves:
            trained = Model(failing, curve.settings(failing, spares)).trained_share(failures, repair_s, end_s)
            curve.effective.append(round(trained * max(0.0, 1 - rate * stalled), 4))
    return GpuLossEstimate([86_400 / gap_s for gap_s in gaps_s], spares, curves)


def shrunk_share(job: PlannedJob) -> float:
    """Return the share of time that a job which shrinks loses for want of spare hosts, in the long run."""
    shrink, repair_s = job.shrink, 3600 * job.failures.repair_hours
    end_s = repair_s + MEASURED_FAILURES * mtbf_seconds(job)
    failures = failures_until(job, end_s)
    spared = Policy(shrink.domain_gpus, shrink.extra_power, True, shrink.by).settings(job, 0)
    whole, shrunk = (
        Model(job, settings).trained_share(failures, repair_s, end_s)
        for settings in (spared, settings_of(job, 0))
    )
    return max(0.0, whole - shrunk)


class Model:
    """Simulates how replicas restart or shrink as GPUs fail and are repaired, without running the
    protocol."""

    def __init__(self, job: PlannedJob, settings: RunSettings) -> None:
        self._shape = job.shape
        self._config = settings.job_config()
        # Where a spare stands changes nothing here, and choosing among buildings would take most of the time.
        self._pool = GpuPool(msgspec.structs.replace(settings, buildings=1))
        join_steps = JOIN_STEPS + ADMISSION_STEPS + (ZEROS_STEPS if job.runtime.catch_up == "zeros" else 0.0)
        join_s = join_steps * job.model.step_seconds
        self._restart_s = away_seconds(job) + join_s
        self._reshard_s = (settings.reshard_seconds or away_seconds(job)) + join_s
        self._layouts = [WHOLE] * settings.replicas
        self._shares = [(settings.samples_per_step, 1.0)] * settings.replicas  # samples, speed
        self._back_at = [0.0] * settings.replicas
        self._waiting: dict[int, None] = {}  # for hosts, the longest first
        self._events: list[tuple[float, int]] = []  # a heap of (time, number of the failure or -1)
        self._speed = lru_cache(maxsize=1024)(self._job_speed)

    def trained_share(self, failures: Sequence[Interruption], begin_s: float, end_s: float) -> float:
        """Return the samples trained in a period, as a share of an undisturbed job's. Call it only once."""
        self._events = sorted([(end_s, -1), *((f[0].at or 0.0, n) for n, f in enumerate(failures))])
        trained_s = before = 0.0
        while before < end_s:
            now, number = heapq.heappop(self._events)
            if now > begin_s:
                shares = (
                    share for share, at in zip(self._shares, self._back_at, strict=True) if at <= before
                )
                trained_s += (now - max(before, begin_s)) * self._speed(tuple(sorted(shares)))
            if number >= 0:
                self._fail(failures[number], now)
            else:
                self._review(now)
            before = now
        return trained_s / (end_s - begin_s)

    def _job_speed(self, shares: tuple[tuple[int, float], ...]) -> float:
        config = self._config
        if len(shares) < config.min_replicas:
            return 0.0
        counts = {n: samples for n, (samples, _) in enumerate(shares)}
        costs = {n: 1 / speed for n, (_, speed) in enumerate(shares)}
        if config.batch == "constant":
            counts = microbatch_counts(config, list(costs), {}, costs)
        return sum(counts.values()) / max(count * costs[n] for n, count in counts.items()) / config.replicas

    def _fail(self, faults: Interruption, now: float) -> None:
        delay_s = sum(fault.seconds for fault in faults if isinstance(fault, v.LauncherDelay))
        for fault in faults:
            if isinstance(fault, v.GpuBroken):
                self._pool.fail(*broken_gpus(fault, self._shape), now + fault.duration, now)
                heapq.heappush(self._events, (now + fault.duration, -1))
            if self._ends_a_life(fault):
                for replica in sorted(fault.target().replicas(self._shape)):
                    self._restart(replica, now, delay_s)

    def _ends_a_life(self, fault: v.AnyFault) -> bool:
        if isinstance(fault, v.LinkFlap):
            return fault.duration > NetworkConfig().reset_after_s
        if isinstance(fault, v.Pause):
            return fault.duration > self._config.timeouts.lease
        return isinstance(fault, v.Crash | v.GpuBroken | v.Hang | v.NanGradient)

    def _review(self, now: float) -> None:
        for replica in list(self._waiting):
            self._restart(replica, now)
        for replica, layout in enumerate(self._layouts):
            is_shrunk = layout.missing and self._back_at[replica] <= now
            if is_shrunk and self._pool.should_grow(replica, layout, now):
                if sum(at <= now for at in self._back_at) > self._config.min_replicas:
                    self._restart(replica, now)

    def _restart(self, replica: int, now: float, delay_s: float = 0.0) -> None:
        layout = self._pool.allocate(replica, now)
        if layout is None:
            self._back_at[replica] = math.inf
            self._waiting[replica] = None
            return
        self._waiting.pop(replica, None)
        away_s = self._restart_s if layout == self._layouts[replica] else self._reshard_s
        self._layouts[replica], self._shares[replica] = layout, (layout.samples(self._config), layout.speed)
        self._back_at[replica] = now + delay_s + away_s if now else 0.0  # at 0, the job starts like this
        heapq.heappush(self._events, (self._back_at[replica], -1))

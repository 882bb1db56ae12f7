"""Instruments the real fthsdp Trainer and driver to log their updates and to allow fault injection."""

from __future__ import annotations

import dataclasses
import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Final

import psutil
import torch
from msgspec.structs import astuple, replace

from faultinject.live import effects
from faultinject.live._slow_fetch import LAG_STEPS
from faultinject.live.driver import StrikingDriver
from ftruntime import train  # Its Trainer may be half imported when this file is.
from ftruntime.driver import Driver, Settings, Work
from ftruntime.driver.device.state_copy import StateCopy
from ftruntime.driver.handlers.external_sums import ExternalSums
from ftruntime.protocol.config import JobConfig, Timeouts
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.plan import Plan
from ftruntime.seams import Ranges, Summing
from ftruntime.train.arguments import Arguments
from ftruntime.train.execution import Execution
from ftruntime.train.feeds.indexed import IndexedFeed
from ftruntime.train.feeds.iterated import IteratedFeed
from ftruntime.train.job import Job
from ftruntime.train.membership.standalone import launched
from ftruntime.train.model.accelerator import as_tensor
from ftruntime.train.model.bucket_groups import floats_of
from ftruntime.train.shrink import shrunk

from ..records import AFTER_LOOP, READ_FAILED, RETURNED, Configured, Ended, Range, Saved, Update
from ._all_reduce import AllReduceProbe, numbers_in, summarise_scaled
from .injector import POLL_S, Injector
from .recorder import Recorder
from .tensors import norm, random_state_digest
from .training import TrainingProbe, wrap

# A test's steps take milliseconds, so the others would finish before a replica returns. While one is away or
# catching up, each step takes this much longer. The last value is for one that may never return.
ABSENT_S: Final = (0.1, 0.25, 0.5, 1.0, 2.0, 2.0, 2.0, 0.25)
# These times suit a rank that starts within so many seconds. For a slower one they grow, up to this factor.
QUICK_START_S: Final = 4.0
MOST_SLOWDOWN: Final = 8.0
CATCHING_UP_S: Final = 0.03
# With ``awaits_returns``, a step waits the first time at most for a start, and then the second for the join.
AWAITING_S: Final = (20.0, 0.25)
# In so many last steps of a job, the others wait longer: a replica needs them to catch up and train again.
LAST_STEPS: Final = 4
LAST_ABSENT_S: Final = 5.0
LAST_CATCHING_UP_S: Final = 0.3
# For the same reason, the second step after a save waits this long at most for the save to end.
SAVING_S: Final = 2.0
# A test's state is copied in microseconds. So that an update could overtake a copy, the copy waits at most
# the first time for one to begin, and then the second time.
COPYING_S: Final = (0.3, 0.05)
WEIGHT: Final = 1  # its place in the bucket of totals


class TrainerProbe:
    """Records which samples each attempt computes, and the plan and state of each update."""

    def __init__(self, recorder: Recorder, injector: Injector, training: TrainingProbe) -> None:
        self.recorder = recorder
        self.injector = injector
        self.all_reduce = AllReduceProbe(recorder)
        self._training = training
        self._draws = False
        self._epoch = 0
        self._updating = threading.Event()
        self._has_looped = False
        self._given: Any = None
        self._objects: dict[str, Any] = {}
        self.delay_s: Callable[[int, int], float] = lambda source, target: 0.0  # between replicas

    def install(self) -> None:
        """Hook into every Trainer that this process makes."""
        ObservedDriver.probe = self
        Job.execution = ObservedExecution
        vars(shrunk)["Driver"] = ObservedDriver  # a shrunk replica makes one driver for each position
        wrap(Job, "_begin", self._create)
        wrap(Job, "steps", self._steps)
        wrap(Job, "_run_body", self._run_body)
        wrap(StateCopy, "make", self._copy_late)
        wrap(ExternalSums, "_meet", self._join_late)
        self.all_reduce.install()

    def _create(self, create: Callable[..., None], job: Job, given: Arguments) -> None:
        if self._has_looped:
            raise ConfigError("the crash test cannot judge a script with several Trainers: test one phase")
        if self.injector.active("config_changed") and not self.injector.is_repaired:
            given = dataclasses.replace(given, max_norm=(given.max_norm or 0.0) + 1)
        self._training.managed = True
        self._given = given
        self._objects = _objects_of(given)
        create(job, given)
        for name in ("apply", "apply_in_turn"):
            wrap(job.trainee, name, lambda apply, *args: self._apply(job, apply, *args))
        config = job.config
        # With the other settings, the divisor is rightly not the weight.
        is_mean = config.divisor == "contributors" and not given.losses
        if is_mean and not job.me.missing:
            wrap(job.trainee, "_set_gradients", partial(self._set_gradients, job.trainee))
        self.recorder.whole_ranks = config.ranks_per_replica
        configured = Configured(
            replicas=config.replicas,
            ranks=config.ranks_per_replica,
            launched=launched(),
            constant_batch=config.batch == "constant",
            stream_ends=config.stream_ends,
            hooks=_hooks_of(job, given),
            rounds_sums=config.ftar.wire_dtype != "same",
            on_cpu=job.trainee.place.on_cpu,
            has_epochs=isinstance(job._feed, IndexedFeed | IteratedFeed),
        )
        self.recorder.write(configured)

    def _steps(self, steps: Callable[..., Any], job: Job, /, *args: Any, **kwargs: Any) -> Iterator[Any]:
        self._has_looped = True
        with closing(steps(job, *args, **kwargs)) as attempts:
            for step in attempts:
                self._training.counts = lambda step=step: step.batch_samples > 0  # type: ignore[misc]
                if not step.warm_up and (seconds := self.injector.evaluation_seconds(step.number)):
                    with job.pause():
                        time.sleep(seconds)
                self._training.step, self._epoch = step.number, step.epoch
                before = random_state_digest()
                yield step
                self._draws |= random_state_digest() != before
        self._training.step = AFTER_LOOP
        if hasattr(job, "driver"):  # a shrunk replica may leave a rank without work
            self.recorder.write(Ended(state=self._state_of(job, Update(index=-1, step=job.step))))

    def _run_body(self, run: Callable[..., Any], job: Job, work: Work, guards: Any) -> Any:
        """Record another attempt if the body runs again for ``work``, since only its last run counts."""
        gradients = job._body.gradients
        self._training.has_own_unit = lambda: gradients.has_per_rank_scale
        if gradients.must_repeat:
            self.record_attempt(work)
        return run(job, work, guards)

    def record_attempt(self, work: Work) -> None:
        base = "" if work.discarded or work.plan is None else work.base
        self.all_reduce.record_attempt(base, _plain(work.ranges))

    def _state_of(self, job: Job, update: Update) -> Update:
        """Add the state to ``update``. It is read from the script's own objects, and not from the Trainer's
        list of them, so that it also shows what the Trainer has overlooked."""
        trainee = job.trainee
        finder = self._training.finder
        if self._given.offload:
            trainee.state()  # waits for the copies to the host
        finder.record_state(update, trainee.optimizers.all, [trainee.model])
        rules = self._given.buffers or {}
        finder.record_modules(update, local=[pattern for pattern, rule in rules.items() if rule == "local"])
        finder.record_given(update, self._objects)
        finder.record_variables(update, trainee.optimizers.all, given=self._objects.values())
        return update

    def _apply(self, job: Job, apply: Callable[..., None], sums: Any, plan: Plan, *more: Any) -> None:
        if self._training.applying is not None:  # one of the two methods calls the other
            apply(sums, plan, *more)
            return
        self.injector.stop_if_enough(plan.base.step)
        self._training.index += 1
        self._training.step = plan.base.step + 1
        update = Update(
            index=self._training.index,
            step=plan.base.step,
            base=plan.base.lineage,
            lineage=plan.lineage_after,
            shares={replica: _plain(ranges) for replica, ranges in plan.ranges_by_replica().items()},
            rate_factor=plan.lr_factor,
            draws=self._draws,
            epoch=self._epoch,
            coarse=self._training.coarse,
        )
        for bucket, (block, size) in enumerate(zip(sums, job.config.ftar.buckets, strict=False)):
            scale = job.trainee.scale if bucket < len(job.trainee.groups) else 1.0
            update.sums.append(summarise_scaled(numbers_in(block, size), scale))
        self._training.applying = self._state_of(job, update)
        self._updating.set()
        try:
            apply(sums, plan, *more)
        finally:
            self._updating.clear()
            self._training.applying = None
        update.after = self._state_of(job, Update(index=update.index))
        self.recorder.write(update)

    def _set_gradients(
        self, trainee: Any, set_gradients: Callable[..., None], sums: Any, divisor: float, clip: float
    ) -> None:
        """Call ``set_gradients``, and record two norms that must agree: that of the parameters' gradients
        before any hook sees them, and that of the all-reduced ``sums`` after averaging and clipping."""
        weight = as_tensor(sums[len(trainee.groups)]).view(torch.float32)[WEIGHT].item()
        norms = []
        for block, group in zip(sums, trainee.groups, strict=False):
            values = floats_of(as_tensor(block), group).cpu()
            norms += [norm(values[start : start + numel]) for _, start, numel in group.pieces]
        summed = math.hypot(*norms) * float(trainee.scale)
        set_gradients(sums, divisor, clip)  # which may overwrite the sums
        got = math.hypot(*(norm(piece.param.grad) for group in trainee.groups for piece in group.pieces))
        assert self._training.applying is not None, "gradients are set in an update"
        self._training.applying.mean = got, summed / weight * clip

    def _join_late(
        self, meet: Callable[..., None], sums: ExternalSums, me: MemberId, back_end: Any, wanted: Summing
    ) -> None:
        """Let a fault of the network reach an all-reduce that has its own connections, such as FTAR. A rank
        whose messages to all peers are delayed joins it so much later."""
        peers = [member.replica for member in wanted.members if member != me]
        # Of two that cannot hear each other, one must go on, or neither would miss the other.
        if len(peers) > 1 or (peers and not (me.replica < peers[0] and self.delay_s(peers[0], me.replica))):
            end = time.monotonic() + min(self.delay_s(me.replica, peer) for peer in peers)
            while time.monotonic() < end and not wanted.given_up():
                time.sleep(min(POLL_S, max(0.0, end - time.monotonic())))
        meet(sums, me, back_end, wanted)

    def _copy_late(self, make: Callable[..., Any], copy: StateCopy) -> Any:
        is_over = self._training.step >= (self.recorder.settings.last_step or AFTER_LOOP)
        if not is_over and self._updating.wait(COPYING_S[0]):
            time.sleep(COPYING_S[1])
        return make(copy)


def _objects_of(given: Arguments) -> dict[str, Any]:
    """Return the schedulers and other objects that belong to a Trainer's state, by name."""
    schedulers = given.scheduler if isinstance(given.scheduler, list | tuple) else [given.scheduler]
    found = dict(given.state or {})
    for one in (one for one in (*schedulers, given.scaler) if one is not None):
        name = type(one).__name__
        found[f"{name} {len(found) + 1}" if name in found else name] = one
    return found


def _hooks_of(job: Job, given: Arguments) -> tuple[str, ...]:
    # A framework's ``Job`` applies its updates itself.
    hooks = {"before": given.before_update or not isinstance(job, train.Trainer), "after": given.after_update}
    return tuple(name for name, hook in hooks.items() if hook)


def absent_seconds(steps: int, start_s: float) -> float:
    """Return how long to delay a step so that a replica, absent for ``steps`` steps, can return before the
    job ends. The delay grows with ``start_s``, the time that a process needs to start."""
    if steps >= len(ABSENT_S) - 1:
        return ABSENT_S[-1]
    return ABSENT_S[steps] * min(max(start_s / QUICK_START_S, 1.0), MOST_SLOWDOWN)


def _has_started(folder: Path, replica: int) -> bool:
    try:
        process = psutil.Process(int((folder / f"{RETURNED}-{replica}").read_text()))
        return bool(process.status() != psutil.STATUS_ZOMBIE)
    except (OSError, ValueError, psutil.Error):
        return False


def _plain(ranges: Ranges) -> tuple[Range, ...]:
    return tuple((each.stream, each.start, each.count) for each in ranges)


class ObservedDriver(StrikingDriver):
    """Reports the driver's fault points to the injector, and records the checkpoints that the store lists."""

    probe: ClassVar[TrainerProbe]

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._newest_checkpoint = ""
        self.saving_step = 0
        self.saved = threading.Event()
        self.saved.set()
        self.probe.injector.has_driver = True
        self.arm(self.probe.injector)
        self.probe.delay_s = self._delay_s

    def _delay_s(self, source: int, target: int) -> float:
        return self.network.delay_s((source, self.address[1]), (target, self.address[1]))

    def reached(self, name: str) -> None:
        """Handle the fault point ``name``: record any new checkpoint, and inject the faults that are due."""
        self._record_checkpoint()
        self.probe.all_reduce.reached(name)
        if name == "checkpoint.save":  # FileProbe reports this point later, when a file is open
            self.saving_step = self.device.state.step
            self.saved.clear()
            return
        if name in ("checkpoint.saved", "checkpoint.failed"):
            self.saved.set()
        if name == "start.warm":
            (self.probe.recorder.folder / RETURNED).touch()
            (self.probe.recorder.folder / f"{RETURNED}-{self.address[0]}").write_text(str(os.getpid()))
        if name == "restore.failed":
            (self.probe.recorder.folder / READ_FAILED).touch()
        super().reached(name)

    def stop(self, seconds: float = 5.0) -> None:
        super().stop(seconds)
        self._record_checkpoint()

    def _record_checkpoint(self) -> None:
        leader = self.rank.leader
        head = leader and leader.session.client.head
        newest = max(head.checkpoints, key=lambda saved: saved.step, default=None) if head else None
        if newest is not None and newest.name != self._newest_checkpoint:
            self._newest_checkpoint = newest.name
            self.probe.recorder.write(Saved(step=newest.step))


class ObservedExecution(Execution):
    """Extends the Trainer's step execution to inject faults and to log each attempt at a step."""

    _driver: ObservedDriver | None = None
    _absent_steps = 0
    _has_waited_in_vain = False
    _start_s = 0.0  # from this process's start to its first step
    _paced_s = 0.0  # when the last step was let go, in Unix time

    @classmethod
    def adapt(cls, trainee: Any, config: JobConfig) -> JobConfig:
        haste = ObservedDriver.probe.recorder.settings.haste
        return replace(config, timeouts=Timeouts(*(haste * each for each in astuple(config.timeouts))))

    def driver(self, settings: Settings, shelf: Any) -> Driver:
        self._driver = ObservedDriver(settings, self.trainee, shelf, self.trainee.place)
        return self._driver

    def works(self, ordered: Iterator[Work]) -> Iterator[Work]:
        """Yield the work items from ``ordered``, logging the samples of each and injecting any due faults."""
        for work in effects.steps(ObservedDriver.probe.injector, ordered):
            for byte in effects.bytes_to_spoil(ObservedDriver.probe.injector, self.trainee):
                byte.bitwise_xor_(effects.FLIPPED_BIT)
            plan = None if work.discarded else work.plan
            ObservedDriver.probe.record_attempt(work)
            if plan is not None:
                self._pace(plan)
                work.began_s = time.monotonic()  # it has not computed slowly
            if plan is None or self.me.missing:  # a shrunk replica cuts its gradients otherwise
                yield work
                continue
            with ObservedDriver.probe.all_reduce.watching(work, self.trainee.place, self.config.ftar.buckets):
                yield work

    def _pace(self, plan: Plan) -> None:
        self._start_s = self._start_s or time.time() - psutil.Process().create_time()
        ObservedDriver.probe.injector.wait_for_operator()
        steps_left = ObservedDriver.probe.recorder.settings.last_step - plan.base.step
        awaits = ObservedDriver.probe.recorder.settings.awaits_returns
        if len(plan.contributors) + len(plan.catchers) < self.config.replicas:
            if awaits:
                self._wait_for_starts(plan)
            else:
                self._wait_for_return(steps_left)
            self._absent_steps += 1
        elif plan.catchers:
            is_needed_soon = awaits or 0 < steps_left < LAST_STEPS
            time.sleep(LAST_CATCHING_UP_S if is_needed_soon else CATCHING_UP_S)
        else:
            self._absent_steps = 0
            self._has_waited_in_vain = False
            ObservedDriver.probe.injector.wait_for_zombies(plan.base.step)
        if self._driver is not None and plan.base.step == self._driver.saving_step + 2:
            self._driver.saved.wait(SAVING_S)
        self._paced_s = time.time()

    def _wait_for_starts(self, plan: Plan) -> None:
        """Delay a step that lacks a replica until that runs again. A recovery then takes as many steps on a
        slow machine as on a fast one, so that later faults find the job as it was planned."""
        injector = ObservedDriver.probe.injector
        absent = set(range(self.config.replicas)) - {member.replica for member in plan.contributors}
        absent -= {fault.replica for _, fault, _ in injector.struck("replica_lost_for_ever")}
        if absent and self._absent_steps and not self._has_waited_in_vain:
            end = time.monotonic() + AWAITING_S[0]
            while time.monotonic() < end and not all(_has_started(injector.folder, each) for each in absent):
                time.sleep(POLL_S)
            self._has_waited_in_vain = time.monotonic() >= end  # the launcher may have given it up
            time.sleep(min(AWAITING_S[1] * self._absent_steps, max(ABSENT_S)))

    def _wait_for_return(self, steps_left: int) -> None:
        """Delay a step that lacks a replica, but no longer than until one has started again."""
        injector = ObservedDriver.probe.injector
        seconds = absent_seconds(self._absent_steps, self._start_s)
        is_slow = any(True for _ in injector.struck("donor_slow"))
        if 0 < steps_left <= LAST_STEPS + LAG_STEPS * is_slow and self._absent_steps < len(ABSENT_S) - 1:
            seconds = max(seconds, min(LAST_ABSENT_S, self.config.timeouts.chunk / 2))
        end, returned = time.monotonic() + seconds, injector.folder / RETURNED
        while time.monotonic() < end and not (returned.exists() and returned.stat().st_mtime > self._paced_s):
            time.sleep(POLL_S)

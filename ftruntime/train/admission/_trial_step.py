"""Tests whether a restart without a launcher computes the gradient of the ended job that it has taken.

Two trials of a sweep may differ only in their loss, which no Trainer is given. So a job that may be a trial
stores the weights and the gradient of a late step, and its restart repeats that step as a warm-up. The first
step would not do: a penalty may vanish at the initial weights, or be switched on later. Nothing announces a
``break``, so the job takes such a step at growing distances, and holds the latest in host memory.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
from msgspec.structs import replace
from torch import Tensor

from ftruntime.checkpoints.catalogue import BadCheckpoint, read_shard, write_shard
from ftruntime.checkpoints.choice import HookEffect, TrialStep
from ftruntime.checkpoints.object_path import location
from ftruntime.driver import Work
from ftruntime.driver.device.rank_state import RankState
from ftruntime.memory import Bytes
from ftruntime.observe import say
from ftruntime.protocol.description import Differences
from ftruntime.protocol.proof import Result
from ftruntime.train.loop.body import Body
from ftruntime.train.membership.standalone import Standalone
from ftruntime.train.model.bucket_groups import local, sampled_elements
from ftruntime.train.model.replica_collectives import largest
from ftruntime.train.state.optimizers import options
from ftruntime.train.state.trainee import TorchTrainee

from .baselines import WarmUp

# This selects the narrowest tolerance, since two trials may be close.
MAYBE_EDITED: Final = Differences(edits=("another trial",))
GROWTH: Final = 0.25  # so the step lies in the last fifth of what a start has trained
BYTES_PER_STEP: Final = 16 << 20  # at most so much is copied on average


class StepRecorder:
    """Records a late step of a job that ends at ``until`` or earlier. All ranks use it together."""

    def __init__(self, standalone: Standalone, trainee: TorchTrainee, until: int) -> None:
        self._standalone = standalone
        self._trainee = trainee
        self._until = until
        self._least_distance = largest(sum(map(len, _views(trainee)))) // BYTES_PER_STEP
        self._steps = self._next = 0
        self._is_due = False
        self._latest: tuple[Result, Bytes] | None = None
        self._hooks = HookEffect.NONE
        trainee.around_hook = self._around_hook

    def watching(self, work: Work) -> Iterator[Work]:
        """Yield the step ``work``, and record it if that is due."""
        self._steps += 1
        self._is_due = self._steps > self._next or work.step + 1 == self._until
        if not self._is_due:
            yield work
            return
        self._next = self._steps + max(int(GROWTH * self._steps), self._least_distance)
        weights = _copy(self._trainee, _views(self._trainee), prefix=work.base.encode())
        gradient = yield from _sketched(work)
        if any(map(any, gradient.sketch)):  # it is finite, and has samples
            self._latest = gradient, weights

    @contextlib.contextmanager
    def _around_hook(self) -> Iterator[None]:
        before = self._traces()
        yield
        self._hooks = max([self._hooks, *(key for key, now in self._traces().items() if now != before[key])])

    def _traces(self) -> dict[HookEffect, object]:
        """Return values that change with what a hook may change. Only elements show a write to ``.data``."""
        trainee = self._trainee
        if self._hooks is HookEffect.MODEL:
            return {}

        def trace(tensors: Sequence[Tensor]) -> object:
            elements = [sampled_elements(one).tolist() for one in tensors] if self._is_due else []
            return [one._version for one in tensors], repr(elements)

        gradients = [param.grad for param in trainee.params if param.grad is not None]
        settings = [options(group) for group in trainee.optimizers.param_groups]
        return {
            HookEffect.STATE: trace([tensor for one in trainee.content.objects for tensor in one.originals]),
            HookEffect.MODEL: (trace([*trainee.params, *gradients]), settings),
        }

    def close(self, stores: bool) -> None:
        """Free the step's weights, perhaps after storing them. This needs no other rank."""
        latest, self._latest = self._latest, None
        if latest is None or not stores:
            return
        begun = self._standalone.begun
        step = TrialStep(latest[0], f"{begun.place.rstrip('/')}/trial-{begun.job_id}", self._hooks)
        try:
            write_shard(_file_of(step, self._trainee), latest[1].data)
        except OSError as error:
            say(f"{step.folder} cannot be written ({error}), so a restart may not recognise this job")
        else:
            self._standalone.amend(step=step)


class StepTest:
    """Repeats the recorded ``step`` of the job that this start has taken. All ranks use it together."""

    def __init__(self, standalone: Standalone, body: Body, trainee: TorchTrainee, step: TrialStep) -> None:
        self._standalone = standalone
        self._body = body
        self._trainee = trainee
        self._step = step

    def works(self, state: RankState, warm_up: Callable[[], Work]) -> Iterator[Work]:
        """Yield the step once or twice. Raises ConfigError if this script computes otherwise."""
        weights = self._read()
        if largest(weights is None) or weights is None:
            self._cannot_test(f"the weights in {self._step.folder} are missing or damaged")
            return
        trainee, newest_step = self._trainee, state.step
        newest = _copy(trainee, _views(trainee, with_optimizer=True))
        try:
            self._install(_views(trainee), weights)
            state.step = self._step.gradient.step  # the loss may depend on ``job.step``
            yield from self._comparing(warm_up)
        finally:
            self._install(_views(trainee, with_optimizer=True), newest)
            state.step = newest_step

    def _read(self) -> Bytes | None:
        lineage = self._step.gradient.lineage.encode()
        with contextlib.suppress(OSError, BadCheckpoint):
            data = read_shard(_file_of(self._step, self._trainee))
            if data.startswith(lineage) and len(data) == sum(map(len, [lineage, *_views(self._trainee)])):
                return np.frombuffer(data, np.uint8, offset=len(lineage)).copy()
        return None

    def _install(self, views: Sequence[Any], data: Bytes) -> None:
        self._body.gradients.reshard()
        self._trainee.place.load(views, data)
        self._trainee.installed()

    def _comparing(self, warm_up: Callable[[], Work]) -> Iterator[Work]:
        first = yield from self._repeating(warm_up())
        of_job = WarmUp([[replace(self._step.gradient, coarse=first.coarse)]])  # only a warm-up measures that
        if not WarmUp([[first]]).mismatch(of_job, MAYBE_EDITED):
            return
        own = WarmUp([[first], [(yield from self._repeating(warm_up()))]])  # measures the script's noise
        if own.is_erratic:
            self._cannot_test("the script computes another gradient each time for the same samples")
        elif mismatch := own.mismatch(of_job, MAYBE_EDITED):
            checkpoint = self._standalone.begun.begin_with
            self._standalone.refuse(
                f"its gradient is {100 * mismatch.distance:.3g}% apart from that of {checkpoint}",
                is_other_trial=True,
            )

    def _repeating(self, work: Work) -> Generator[Work, None, Result]:
        recorded = self._step.gradient
        work.step, work.base, work.ranges = recorded.step, recorded.lineage, recorded.ranges
        gradient = yield from _sketched(work)
        work.grads = []
        return gradient

    def _cannot_test(self, why: str) -> None:
        if self._standalone.begun.needs_proof:
            self._standalone.refuse(why)
        if not self._trainee.address[1]:
            say(f"this restart has not tested whose job it continues, since {why}")


def _sketched(work: Work) -> Generator[Work, None, Result]:
    found: list[Result] = []
    work.attest = found.append
    yield work
    return found[0]


def _views(trainee: TorchTrainee, with_optimizer: bool = False) -> list[Any]:
    """Return the memory of the state without its frozen weights."""
    content = trainee.content
    left_out = content.frozen_paths | {part.path for part in content.optimizer.parts if not with_optimizer}
    parts = [part for part in content.parts if local(part.tensor).numel()]
    *tensors, values = trainee.state()
    return [view for part, view in zip(parts, tensors, strict=True) if part.path not in left_out] + [values]


def _copy(trainee: TorchTrainee, views: Sequence[Any], prefix: bytes = b"") -> Bytes:
    start = len(prefix)
    data = np.empty(start + sum(map(len, views)), np.uint8)
    data[:start] = list(prefix)
    last_change = trainee.place.mark()
    for view in views:
        trainee.place.save(view, data[start : start + len(view)], last_change)
        start += len(view)
    return data


def _file_of(step: TrialStep, trainee: TorchTrainee) -> Path:
    return location(step.folder) / f"rank-{trainee.address[1]:05d}.shard"

"""Tests whether the restart of a sweep without a launcher computes the gradient of the job that it has taken.

Two trials may differ only in their loss, which no Trainer is given, and a script may or may not skip its
finished trials. So a job notes a sketch of the gradient that follows one of its checkpoints, and a restart
that has seen a second Trainer repeats that step as a warm-up. The first trial must take its sketch before
any second one is seen, so this copies and saves no weights.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
from msgspec.structs import replace
from torch import Tensor

from ftruntime.checkpoints.catalogue import BadCheckpoint, read_shard
from ftruntime.checkpoints.choice import HookEffect, RecordedStep
from ftruntime.checkpoints.object_path import location
from ftruntime.checkpoints.runs import INITIAL
from ftruntime.driver import Work
from ftruntime.driver.device.rank_state import RankState
from ftruntime.memory import Bytes
from ftruntime.observe import say
from ftruntime.protocol.description import Differences
from ftruntime.protocol.head import Head
from ftruntime.protocol.proof import Result
from ftruntime.train.checkpoints.restore import copy_of, load_state
from ftruntime.train.loop.body import Body
from ftruntime.train.membership.environment import environment
from ftruntime.train.membership.standalone import Standalone
from ftruntime.train.model.bucket_groups import local, sampled_elements
from ftruntime.train.model.replica_collectives import largest
from ftruntime.train.state.optimizers import options
from ftruntime.train.state.trainee import TorchTrainee

from .baselines import WarmUp

# This selects the narrowest tolerance, since two trials may be close.
MAYBE_EDITED: Final = Differences(edits=("another trial",))
MAX_SKETCHES: Final = 256  # a slow storage skips saves, so the newest sketches may have no checkpoint


class StepRecorder:
    """Sketches the first gradient of a start, and the one after each save. All ranks use it together."""

    def __init__(self, trainee: TorchTrainee, save_every: int) -> None:
        self._trainee = trainee
        self._save_every = save_every
        self._is_due = False
        self._first: Result | None = None
        self._later = deque[Result](maxlen=MAX_SKETCHES)
        self._hooks = HookEffect.NONE
        trainee.around_hook = self._around_hook

    def watching(self, work: Work) -> Iterator[Work]:
        """Yield the step ``work``, and sketch it if that is due."""
        self._is_due = self._first is None or (self._save_every > 0 and work.step % self._save_every == 0)
        if not self._is_due:
            yield work
        elif self._first is None:
            self._first = yield from _sketched(work)
        else:
            self._later.append((yield from _sketched(work)))

    def latest(self, head: Head, folder: Path, restarted_from: Path | None) -> RecordedStep | None:
        """Return the latest sketched step that begins from a checkpoint which the job keeps."""
        for gradient in filter(None, [*reversed(self._later), self._first]):
            is_usable = any(map(any, gradient.sketch))  # it is finite, and has samples
            if is_usable and (name := head.stored(gradient.lineage)):
                path = restarted_from if restarted_from and name == INITIAL else folder / name
                return RecordedStep(gradient, self._hooks, str(path))
        return None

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


class StepTest:
    """Repeats the recorded ``step`` of the job that this start has taken. All ranks use it together."""

    def __init__(self, standalone: Standalone, body: Body, trainee: TorchTrainee, step: RecordedStep) -> None:
        self._standalone = standalone
        self._me = environment(standalone.variables)
        self._body = body
        self._trainee = trainee
        self._step = step

    def works(self, state: RankState, warm_up: Callable[[], Work]) -> Iterator[Work]:
        """Yield the step once or twice. Raises ConfigError if this script computes otherwise."""
        newest, newest_step = copy_of(self._trainee), state.step
        try:
            if self._load_checkpoint() if self._step.checkpoint else self._load_own_weights():
                state.step = self._step.gradient.step  # the loss may depend on ``job.step``
                yield from self._comparing(warm_up)
            else:
                self._cannot_test(f"{self._step.checkpoint or self._step.folder} is missing or damaged")
        finally:
            self._install(self._trainee.state(), newest)
            state.step = newest_step

    def _load_checkpoint(self) -> bool:
        self._body.gradients.reshard()
        path = location(self._step.checkpoint)
        try:
            load_state(self._trainee, path, self._me.position, self._me.ranks, all_buffers=True)
        except BadCheckpoint:
            return False
        return True

    def _load_own_weights(self) -> bool:
        """Load what release 0.6 has stored for the step: its lineage, followed by ``_own_weights``."""
        lineage, views = self._step.gradient.lineage.encode(), _own_weights(self._trainee)
        data = b""
        with contextlib.suppress(OSError, BadCheckpoint):
            data = read_shard(location(self._step.folder) / f"rank-{self._me.position:05d}.shard")
        if largest(not data.startswith(lineage) or len(data) != sum(map(len, [lineage, *views]))):
            return False
        self._install(views, np.frombuffer(data, np.uint8, offset=len(lineage)).copy())
        return True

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
        if not self._me.position:
            say(f"this restart has not tested whose job it continues, since {why}")


def _sketched(work: Work) -> Generator[Work, None, Result]:
    found: list[Result] = []
    work.attest = found.append
    yield work
    return found[0]


def _own_weights(trainee: TorchTrainee) -> list[Any]:
    """Return the memory of the state without its frozen weights and the optimizer's tensors."""
    content = trainee.content
    left_out = content.frozen_paths | {part.path for part in content.optimizer.parts}
    parts = [part for part in content.parts if local(part.tensor).numel()]
    *tensors, values = trainee.state()
    return [view for part, view in zip(parts, tensors, strict=True) if part.path not in left_out] + [values]

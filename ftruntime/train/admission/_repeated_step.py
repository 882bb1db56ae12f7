"""Tests whether a restart without a launcher computes the gradient of the ended job that it has taken.

Two trials may differ only in their loss, which no Trainer is given, and a script may skip its finished
trials. So a job without a name notes a sketch of one gradient, and a restart repeats that step as a warm-up.

The step is late, since a penalty may vanish at the initial weights or be switched on later. Nothing announces
a ``break``, so a job takes such a step at growing distances, and holds its weights in host memory until then.
"""

import contextlib
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Final

from msgspec.structs import replace
from torch import Tensor

from ftruntime.checkpoints.catalogue import BadCheckpoint, write_shard
from ftruntime.checkpoints.job_note import HookEffect, RecordedStep
from ftruntime.checkpoints.object_path import location
from ftruntime.driver import Work
from ftruntime.driver.device.rank_state import RankState
from ftruntime.observe import say
from ftruntime.protocol.description import Differences
from ftruntime.protocol.proof import Result
from ftruntime.system.memory import Bytes
from ftruntime.train.checkpoints._edits import Edits
from ftruntime.train.checkpoints.restore import copy_of, load_state
from ftruntime.train.loop.body import Body
from ftruntime.train.membership.environment import Environment
from ftruntime.train.membership.restarts import Begun
from ftruntime.train.membership.standalone import Standalone
from ftruntime.train.model.bucket_groups import local, sampled_elements
from ftruntime.train.model.replica_collectives import largest
from ftruntime.train.state.optimizers import options
from ftruntime.train.state.trainee import TorchTrainee

from ._step_weights import copy_weights, file_of, load_weights, weight_views
from .baselines import WarmUp

# This selects the narrowest tolerance, since two trials may be close.
MAYBE_EDITED: Final = Differences(edits=("another trial",))
GROWTH: Final = 0.25  # so the step lies in the last fifth of what a start has trained
BYTES_PER_STEP: Final = 16 << 20  # at most so much is copied on average


class StepRecorder:
    """Records a step of a start that ends at step ``last`` or earlier. All ranks use it together."""

    def __init__(self, standalone: Standalone, trainee: TorchTrainee, position: int, last: int) -> None:
        self._standalone = standalone
        self._position = position
        self._trainee = trainee
        self._last = last
        self._steps = self._next = 0
        self._is_due = False
        self._late: tuple[Result, Bytes] | None = None
        self._hooks = HookEffect.NONE
        size = sum(map(len, weight_views(trainee, with_frozen=False).values()))
        self._least_distance = largest(size) // BYTES_PER_STEP
        trainee.around_hook = self._around_hook

    def watching(self, work: Work) -> Iterator[Work]:
        """Yield the step ``work``, and record it if that is due."""
        self._steps += 1
        self._is_due = self._steps > self._next or work.step + 1 == self._last
        if not self._is_due:
            yield work
            return
        self._next = self._steps + max(int(GROWTH * self._steps), self._least_distance)
        weights = copy_weights(self._trainee, work.base, self._position)
        gradient = yield from _sketched(work)
        if _is_usable(gradient):
            self._late = gradient, weights

    def close(self, keeps_step: bool) -> None:
        """End the recording when the loop has ended. This needs no other rank."""
        begun, late, self._late = self._standalone.begun, self._late, None
        if late is not None and keeps_step:
            folder = f"{begun.place.rstrip('/')}/trial-{begun.job_id}"
            step = RecordedStep(late[0], self._hooks, folder=folder, has_table=True)
            try:
                write_shard(file_of(step, self._position), late[1].data)
                self._standalone.note(step=step)
            except OSError as error:
                say(f"{folder} cannot be written ({error}), so a restart may not recognise this job")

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
        # A teacher is frozen. Quantised parameters have no elements that could be sampled.
        params = [param for param in trainee.content.param_names if type(local(param)) is Tensor]
        settings = [options(group) for group in trainee.optimizers.param_groups]
        return {
            HookEffect.STATE: trace([tensor for one in trainee.content.objects for tensor in one.originals]),
            HookEffect.MODEL: (trace([*params, *gradients]), settings),
        }


class StepTest:
    """Repeats the recorded step of the job that this start has ``begun``. All ranks use it together."""

    def __init__(self, begun: Begun, me: Environment, body: Body, trainee: TorchTrainee) -> None:
        assert begun.step is not None
        self._begun = begun
        self._me = me
        self._body = body
        self._trainee = trainee
        self._step = begun.step

    def works(self, state: RankState, warm_up: Callable[[], Work]) -> Iterator[Work]:
        """Yield the step once or twice. Raises ConfigError if this script computes otherwise."""
        newest, newest_step = copy_of(self._trainee), state.step
        self._body.gradients.reshard()
        try:
            if not _is_usable(self._step.gradient):
                self._cannot_test("the job has recorded no usable gradient")
            elif self._load():
                state.step = self._step.gradient.step  # the loss may depend on ``job.step``
                yield from self._comparing(warm_up)
            else:
                self._cannot_test(f"{self._step.checkpoint or self._step.folder} is missing or damaged")
        finally:
            self._body.gradients.reshard()
            self._trainee.place.load(self._trainee.state(), newest)
            self._trainee.installed()
            state.step = newest_step

    def _load(self) -> bool:
        """Return whether all ranks have loaded the weights from which the step was computed."""
        step, trainee, me, is_loaded = self._step, self._trainee, self._me, False
        with contextlib.suppress(OSError, BadCheckpoint):
            if step.checkpoint:  # up to format 5
                edits = Edits(trainee, is_trained=step.gradient.step > 0)
                load_state(trainee, location(step.checkpoint), me.position, me.ranks, True, edits=edits)
            else:
                load_weights(trainee, step, me.position)
            is_loaded = True
        if largest(not is_loaded):
            return False
        trainee.installed()
        return True

    def _comparing(self, warm_up: Callable[[], Work]) -> Iterator[Work]:
        first = yield from self._repeating(warm_up())
        of_job = WarmUp([[replace(self._step.gradient, coarse=first.coarse)]])  # only a warm-up measures that
        if not WarmUp([[first]]).mismatch(of_job, MAYBE_EDITED):
            return
        own = WarmUp([[first], [(yield from self._repeating(warm_up()))]])  # measures the script's noise
        if own.is_erratic:
            self._cannot_test("the script computes another gradient each time for the same samples")
        elif mismatch := own.mismatch(of_job, MAYBE_EDITED):
            why = f"its gradient is {100 * mismatch.distance:.3g}% apart from that job's"
            raise self._begun.refusal(why, is_other=True)

    def _repeating(self, work: Work) -> Generator[Work, None, Result]:
        recorded = self._step.gradient
        work.step, work.base, work.ranges = recorded.step, recorded.lineage, recorded.ranges
        gradient = yield from _sketched(work)
        work.grads = []
        return gradient

    def _cannot_test(self, why: str) -> None:
        if self._begun.needs_proof:
            raise self._begun.refusal(why)
        if not self._me.position:
            say(f"this restart has not tested whose job it continues, since {why}")


def _sketched(work: Work) -> Generator[Work, None, Result]:
    found: list[Result] = []
    work.attest = found.append
    yield work
    return found[0]


def _is_usable(gradient: Result) -> bool:
    """Whether ``gradient`` is finite, and has samples."""
    return any(map(any, gradient.sketch))

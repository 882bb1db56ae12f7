"""Finds, in a job's first steps, what training carries from step to step and a restart would forget.

    a value outside the state                                  is found by
    ---------------------------------------------------------  ------------------------------------------
    that training reads, and the body changes                  the warm-up and step 0, which run the same
                                                               step and must leave the same values
    that training reads, and a hook changes                    its value before and after an update
    that begins to count, or a generator that begins to draw   its value at the later ``LOOKS``
    a scheduler                                                the call of its ``step``
    an average of the weights                                  a copy of them that changes and is no copy

``TrainingInputs`` says what training reads. Any other tensor that a hook changes only gets a warning.
"""

import functools
import math
import pickle
import random
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from fnmatch import fnmatchcase
from typing import Any, ClassVar, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler

from ftruntime.observe import say
from ftruntime.protocol.description import some
from ftruntime.train.model.bucket_groups import local, sampled_elements
from ftruntime.train.state.reachable import reachable_tensors
from ftruntime.train.state.trainee import TorchTrainee
from ftruntime.train.state.training_inputs import GENERATORS, TrainingInputs, memory_of
from ftruntime.train.torch_internals import tree_leaves

from .step import Step

FIRST_STEPS: Final = 3  # of a process, which are all looked at
LOOKS: Final = (10, 16, 50, 100, 128, 1000, 1024)  # later steps, of which most periods of a script divide one
NOISE: Final = 1e-3  # the relative difference that nondeterministic kernels may cause between two passes
MOST_SUMMED: Final = 1 << 24  # elements; a larger tensor may be a dataset on disk
SEEDING: Final = frozenset(("manual_seed", "seed", "set_state", "setstate", "state"))
IN_STATE: Final = "give it to the Trainer in state="
FROM_THE_STEP: Final = (
    "compute it from step.number, or keep it in a dict in state= that after_update= changes"
)

Marks = dict[str, Any]  # by name, what ``_mark`` keeps of a value


class ForgottenState:
    """Watches the script's values and those of ``hooks``, except for the names that match ``may_reset``.

    ``report`` gets each finding. A job that never ``restarts`` forgets nothing, so it is only warned, unless
    its warm-up has already changed a value. The job's steps count from ``first_step``.
    """

    _in_loop: ClassVar = weakref.WeakSet[TorchTrainee]()  # Trainers that take turns save each other's tensors

    def __init__(
        self,
        trainee: TorchTrainee,
        hooks: Mapping[str, object],
        may_reset: Collection[str],
        report: Callable[[str], object],
        restarts: bool = True,
        first_step: int = 0,
    ) -> None:
        self._trainee, self._model, self._hooks = trainee, trainee.model, hooks
        self._in_loop.add(trainee)
        self._may_reset = may_reset
        self._report = report
        self._warn = functools.cache(lambda line: None if trainee.address[1] else say(line))
        self._report_later = report if restarts else self._warn
        self._first_step = first_step
        self._inputs = TrainingInputs(self._model, hooks, (one.target for one in trainee.content.objects))
        self._steps = 0
        self._before_loop: Marks | None = None
        self._warm_up: tuple[int, list[Any], Any] | None = None  # its step, its batches and its loss
        self._last: Marks = {}  # after the last body that was looked at
        self._of_generators: set[str] = set()
        self._of_iterators: set[str] = set()
        self._copies: set[str] = set()  # the tensors that have been copies of weights
        self._tensors: dict[str, tuple[weakref.ref[Tensor], Any]] = {}  # with their marks
        self._weights: dict[torch.Size, list[Tensor]] = {}  # their sampled elements
        self._hooks_are_due = False

    @contextmanager
    def watching(self, step: Step) -> Iterator[None]:
        """Wrap one run of the body."""
        if self._hooks_are_due:
            self._hooks_are_due = False
            if step.first_attempt:  # or no update has followed
                self._check_hooks()
        at = step.number - self._first_step
        is_first = self._before_loop is None
        if not (
            is_first or (step.first_attempt and (self._steps < FIRST_STEPS or at in LOOKS or at + 1 in LOOKS))
        ):
            self._warm_up = self._warm_up if step.warm_up else None
            yield
            return
        if is_first:
            self._last = self._before_loop = self._marks()
        batches = _batch_marks(step) if is_first or self._warm_up else []
        self._look_at_tensors(None)
        yield
        marks, loss = self._marks(), _mark(step.tally.loss)
        warm_up, self._warm_up = self._warm_up, (step.number, batches, loss) if step.warm_up else None
        if warm_up and warm_up[0] == step.number and _same(warm_up[1], batches):
            self._check_repetition(marks, warm_up[2], loss)
        if not step.warm_up:
            self._steps += 1
            self._check_counters(marks)
            self._look_at_tensors("body")
            self._hooks_are_due = True
        self._last = marks

    def _check_repetition(self, marks: Marks, first_loss: Any, loss: Any) -> None:
        """Compare ``marks`` with those after the warm-up, which has run the same step."""
        before = self._before_loop or {}
        is_explained = _same(first_loss, loss, NOISE)
        names = _changed(self._last, marks, 0.0 if _same(first_loss, loss) else NOISE)
        if not (names or is_explained):  # as the previous batch, which both runs leave alike
            names = _changed(before, self._last) or sorted(self._of_iterators)
        if (names := [one for one in names if one in before]) and not (
            is_explained and self._inputs.is_rough
        ):
            self._report(self._finding(names, "the loop carries {} from step to step"))

    def _check_counters(self, marks: Marks) -> None:
        before, inputs = self._before_loop or {}, self._inputs
        names = [name for name in inputs.stepped if name in marks]
        for name in _changed(self._last, marks):
            old, new = self._last[name], marks[name]
            is_cache = isinstance(old, tuple) and isinstance(new, tuple) and old[0] != new[0]  # it has grown
            is_best = name in inputs.compared and isinstance(new, float)
            draws = name in self._of_generators and not (inputs.is_rough or inputs.attributes & SEEDING)
            if name in before and not is_cache and (name in inputs.updated or is_best or draws):
                names.append(name)
        if names:
            self._report_later(self._finding(names, "training changes {}"))

    def _check_hooks(self) -> None:
        marks = self._marks()
        # A restart also gives a value that a hook only resets, as a cache.
        names = set(_changed(self._last, marks)).intersection(_changed(self._before_loop or {}, marks))
        if names:
            report = self._warn if self._inputs.is_rough else self._report_later
            report(self._finding(names, "a hook changes {}"))
        self._look_at_tensors("hooks")

    def _finding(self, names: Iterable[str], what: str, remedy: str = FROM_THE_STEP) -> str:
        first, *_ = names = sorted(set(names))
        if first in self._of_generators:
            remedy = "draw from torch's global generator, which the Trainer seeds for each microbatch"
        elif first in self._of_iterators:
            remedy = "put its samples into the Trainer's data"
        elif first in self._inputs.stepped:
            remedy = "give it to the Trainer as scheduler=, or in state="
        pattern = first.partition(" ")[0] if len(names) == 1 else first.replace("[", ".").partition(".")[0]
        return (
            f"{what.format(some(names))}, which a restart would forget: {remedy}; if each start may "
            f"begin it anew, give the Trainer may_reset={[pattern]}"
        )

    def _is_exempt(self, name: str) -> bool:
        return any(
            fnmatchcase(name, one) or f"{name}.".startswith((f"{one}.", f"{one}[", f"{one} "))
            for one in self._may_reset
        )

    def _marks(self) -> Marks:
        # Loading a state may replace these, so they are looked up each time.
        groups = [group for one in self._trainee.optimizers.all for group in one.param_groups]
        found = {name: one for name, one in self._inputs.find(groups).items() if not self._is_exempt(name)}
        self._of_generators = {name for name, value in found.items() if isinstance(value, GENERATORS)}
        self._of_iterators = {name for name, value in found.items() if isinstance(value, Iterator)}
        known = self._memory_of_state() if any(isinstance(one, Tensor) for one in found.values()) else set()
        return {
            name: _mark(value)
            for name, value in found.items()
            if not (isinstance(value, Tensor) and (value.grad_fn is not None or memory_of(value) in known))
        }

    def close(self) -> None:
        self._in_loop.discard(self._trainee)

    def _memory_of_state(self) -> set[int]:
        known: list[Tensor | None] = []
        for trainee in self._in_loop:
            params = list(trainee.model.parameters())
            known += [*trainee.tensors, *params, *trainee.model.buffers(), *(p.grad for p in params)]
            known += [tensor for one in trainee.content.objects for tensor in one.originals]
        return {
            0,
            *self._inputs.copied_by_state_dicts(),
            *(memory_of(one) for one in known if one is not None),
        }

    def _look_at_tensors(self, after: str | None) -> None:
        """Note all tensors outside the state, and report averages of the weights among those that have
        changed ``after`` the "body" or the "hooks". A replaced tensor needs a new search, which is slow."""
        if after is None or self._copies:
            known = self._memory_of_state()
            found = {
                name: tensor
                for name, tensor in reachable_tensors(self._model, self._hooks).items()
                if memory_of(tensor) not in known and tensor.grad_fn is None and not self._is_exempt(name)
            }
        else:
            found = {name: one for name, (held, _) in self._tensors.items() if (one := held()) is not None}
        shapes = {tensor.shape for tensor in found.values()}
        weights: dict[torch.Size, list[Tensor]] = {}
        for param in self._model.parameters():
            if param.shape in shapes and memory_of(param):
                weights.setdefault(param.shape, []).append(sampled_elements(param))
        self._copies |= {name for name, one in found.items() if _is_copy(one, weights, is_telling=True)}
        marks = {name: _mark(tensor) for name, tensor in found.items()}
        changed = _changed({name: mark for name, (_, mark) in self._tensors.items()}, marks) if after else []
        changed = [
            n for n in changed if not (_is_copy(found[n], weights) or _is_copy(found[n], self._weights))
        ]
        # In the body, parameters with gradients belong to an inner optimizer, as DiLoCo's.
        averages = [
            name
            for name in changed
            if (
                name in self._copies
                or isinstance(found[name], nn.Parameter)
                or _is_parallel(found[name], weights)
            )
            and (after == "hooks" or not found[name].requires_grad)
        ]
        if averages:
            self._report_later(self._finding(averages, "training changes {}", IN_STATE))
        elif after == "hooks" and (others := [name for name in changed if found[name].numel() > 1]):
            self._warn(self._finding(others, "a hook changes {}", IN_STATE))
        self._tensors = {name: (weakref.ref(found[name]), mark) for name, mark in marks.items()}
        self._weights = weights


def _is_copy(tensor: Tensor, weights: Mapping[torch.Size, list[Tensor]], is_telling: bool = False) -> bool:
    """Return whether ``tensor`` equals one of ``weights``. Constants, as a new bias, are not ``telling``."""
    if tensor.shape not in weights:
        return False
    own = sampled_elements(tensor)
    if is_telling and not (own != own[:1]).any():
        return False
    # Of a sharded parameter, another rank may have the elements.
    return any(one.shape != own.shape or _same(own, one.to(own)) for one in weights[tensor.shape])


def _is_parallel(tensor: Tensor, weights: Mapping[torch.Size, list[Tensor]]) -> bool:
    """Return whether the matrix ``tensor`` is a multiple of one of ``weights``, as a sum that began at 0."""
    if tensor.ndim < 2 or tensor.shape not in weights or not tensor.is_floating_point():
        return False
    own = sampled_elements(tensor).float()
    alike = (one.to(own) for one in weights[tensor.shape] if one.shape == own.shape)
    return any(torch.cosine_similarity(own, one, dim=0) > 1 - NOISE for one in alike)


def _mark(value: Any) -> Any:
    """Return enough of ``value`` to tell later whether it has changed, also through ``.data``."""
    if isinstance(value, np.ndarray):
        is_small = value.dtype.kind in "biuf" and value.size <= MOST_SUMMED
        return value.shape, float(value.sum()) if is_small else 0, repr(value.flat[:64].tolist())
    if isinstance(value, Tensor):
        if not memory_of(value):
            return (value.shape,)
        is_summed = value.itemsize > 1 and not value.is_complex() and value.numel() <= MOST_SUMMED
        return value.shape, sampled_elements(value), local(value).detach().sum() if is_summed else 0
    if isinstance(value, torch.Generator):
        return value.get_state().numpy().tobytes()
    if isinstance(value, GENERATORS):
        return None if isinstance(value, random.SystemRandom) else pickle.dumps(value)
    if isinstance(value, LRScheduler):
        return getattr(value, "last_epoch", 0)
    return None if isinstance(value, Iterator) else value.item() if isinstance(value, np.generic) else value


def _batch_marks(step: Step) -> list[Any]:
    leaves = tree_leaves([batch.content for batch in step._batches])
    leaves = tree_leaves(
        [getattr(one, "__dict__", one) if not isinstance(one, Tensor) else one for one in leaves]
    )
    return [_mark(one) for one in leaves if isinstance(one, Tensor | np.ndarray | str | bytes | int | float)]


def _changed(old: Marks, new: Marks, tolerance: float = 0.0) -> list[str]:
    return [name for name in new if name in old and not _same(old[name], new[name], tolerance)]


def _same(one: Any, other: Any, tolerance: float = 0.0) -> bool:
    """Compare two marks. A NaN equals itself, and a cast is no change."""
    if isinstance(one, tuple | list) and isinstance(other, tuple | list):
        return len(one) == len(other) and all(
            _same(*pair, tolerance) for pair in zip(one, other, strict=True)
        )
    if isinstance(one, Tensor) and isinstance(other, Tensor):
        one = one.to(other)
        if one.shape != other.shape or not (tolerance and one.is_floating_point()):
            return torch.equal(one.reshape(-1).view(torch.uint8), other.reshape(-1).view(torch.uint8))
        distance = (one.float() - other.float()).nan_to_num().norm()
        return bool(distance <= tolerance * other.float().nan_to_num(0, 0, 0).norm())
    if isinstance(one, float) and isinstance(other, float):
        return math.isclose(one, other, rel_tol=tolerance) or (math.isnan(one) and math.isnan(other))
    return isinstance(one, Tensor) == isinstance(other, Tensor) and bool(one == other)

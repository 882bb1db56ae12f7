"""Observes any PyTorch training loop: the batches that are backpropagated, and the steps of optimizers.

Samples are taken where they enter the model, not where they leave a loader. Prefetched batches and
evaluations therefore do not count, and a script needs no DataLoader.
"""

from __future__ import annotations

import functools
import os
import random
import threading
import weakref
from collections.abc import Callable
from typing import Any, Final
from unittest import mock

import numpy as np
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.data import dataloader
from torch.utils.hooks import RemovableHandle

from ..records import RESTORED, Attempt, Batch, Update, WarmedUp, weights_digest
from ._precision import is_narrow, reduces_narrow
from .injector import Injector
from .own_errors import guarded, of_the_job
from .recorder import Recorder
from .state import StateFinder
from .tensors import digest, norm, random_state_digest, row_digests, tensors_in

WARM_UP_STEPS: Final = 32  # that a script may train and then undo, to warm its kernels up


def wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function by ``wrapper``, which gets the original as its first argument."""
    original = getattr(owner, name)
    wrapped = guarded(functools.partial(wrapper, of_the_job(original)))
    setattr(owner, name, functools.wraps(original)(wrapped))


class TrainingProbe:
    """Hooks a plain PyTorch training loop to log its batches and updates, and to inject faults.

    managed:   a Trainer runs the updates, and ``TrainerProbe`` records them
    applying:  the update that the Trainer is applying; its gradients are added here
    counts:    whether the present batch will be trained
    has_own_unit: whether a Trainer scales the present loss by this rank's weight, and not by the ranks' mean
    step:      the number of updates in the state; -1 after a restart, until the weights identify it
    index:     the serial number of this process's latest update
    numbered:  a library numbers the steps and sets ``step``, and its replicas come and go
    has_loaded: this process has loaded some state since its last update
    on_update: is called when an update begins
    """

    def __init__(self, recorder: Recorder, injector: Injector) -> None:
        self._recorder = recorder
        self._injector = injector
        self.finder = StateFinder()
        self.managed = False
        self.applying: Update | None = None
        self.counts: Callable[[], bool] = lambda: True
        self.has_own_unit: Callable[[], bool] = lambda: False
        self.step = -1 if recorder.struck_before else 0
        self.index = -1
        self.numbered = False
        self.coarse = False
        self.has_loaded = False
        self.is_past_warm_up = False
        self.on_update: Callable[[], None] = lambda: None
        self._first_weights: dict[int, str] = {}  # by optimizer: before its first step
        self._last_weights: dict[int, str] = {}  # and after its latest
        self._draws = False
        self._inside = threading.local()
        self._calls = 0
        self._backwards = 0
        self._random = 0
        self._last_backward: dict[int, int] = {}  # by optimizer: the passes before its latest step
        self._stepped: set[int] = set()  # the optimizers that have taken part in the latest update
        self._stepping: tuple[Any, Update] | None = None

    def install(self) -> None:
        """Seed this process, and hook into torch."""
        seed_generators(self._recorder.settings.seed, os.environ.get("RANK"))
        wrap(nn.Module, "__call__", self._call)
        wrap(torch, "compile", self._compile)
        wrap(torch.autograd, "backward", self._backward)
        wrap(torch.autograd, "grad", self._backward)
        wrap(torch.optim.Optimizer, "zero_grad", self._zero_grad)
        wrap(nn.Module, "zero_grad", self._zero_grad)
        wrap(torch.optim.Optimizer, "__init__", self._create_optimizer)
        wrap(torch.optim.Optimizer, "load_state_dict", self._load)
        wrap(nn.Module, "load_state_dict", self._load)
        wrap(dataloader._BaseDataLoaderIter, "__init__", self._begin_epoch)
        register_optimizer_step_pre_hook(guarded(self._before_step))
        register_optimizer_step_post_hook(guarded(self._after_step))

    @property
    def may_warm_up(self) -> bool:
        """Whether the steps so far may yet prove to be a warm-up, which the script later undoes."""
        return not (self.is_past_warm_up or self.numbered) and self.index < WARM_UP_STEPS

    @property
    def has_trained_a_batch(self) -> bool:
        return self._calls > 0

    def reached(self, point: str) -> None:
        """Inject the faults due at ``point``. Warm-up steps, which the script later undoes, get no faults,
        because an interrupted warm-up would look like real training."""
        warms_up = self.may_warm_up and max(self.index, 0) < self._recorder.settings.warm_up
        if not (self.managed or warms_up) and self.step >= 0:
            self._injector.reached(point, self.step)

    def _compile(self, compile_: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        if not options.get("disable"):
            self._recorder.leave_out("torch.compile and any CUDA graphs of it, because the test runs eagerly")
        return compile_(*args, **options)

    # -- batches -------------------------------------------------------------------------------

    def _call(self, call: Callable[..., Any], module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():
            return call(module, *args, **kwargs)  # reading a tensor would end the capture with an error
        if torch.is_grad_enabled() and not self.managed:
            self.finder.note_buffers(module)
        if not torch.is_grad_enabled():
            return call(module, *args, **kwargs)
        self.coarse = self.coarse or reduces_narrow(module)
        if getattr(self._inside, "module", False):
            output = call(module, *args, **kwargs)
            self.coarse |= is_narrow(output) and output.requires_grad  # the model may return float32 anyway
            return output
        if next(module.parameters(), None) is None:  # a loss function or a transform
            return call(module, *args, **kwargs)
        self.reached("compute.launch")
        self._injector.fail_device()
        derived = any(tensor.requires_grad for tensor in tensors_in((args, kwargs)))
        rows = row_digests((args, kwargs)) if self.counts() and not derived else []
        self._inside.module = True
        try:
            output = call(module, *args, **kwargs)
        finally:
            self._inside.module = False
        self._calls += 1
        self._watch(output, Batch(backward=-1, call=self._calls, module=id(module), rows=rows))
        return output

    def _watch(self, output: Any, batch: Batch) -> None:
        """Record ``batch`` when a backward pass first reaches the model's output."""

        def arrived(gradient: Any) -> None:
            if batch.backward < 0:
                batch.backward = self._backwards
                if batch.rows:
                    batch.gradient = norm(gradient)
                    batch.has_own_unit = self.has_own_unit()
                    self._recorder.write(batch)
                self.reached("compute.bucket")

        for tensor in tensors_in(output):
            if tensor.grad_fn is not None:
                self.coarse |= tensor.element_size() < 4 or torch.is_autocast_enabled(tensor.device.type)
                # A Trainer counts torch's handles to find the script's hooks, and then trains in another way.
                with mock.patch.object(RemovableHandle, "next_id", -batch.call):
                    tensor.register_hook(guarded(arrived))

    def _backward(self, backward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._backwards += 1
        return backward(*args, **kwargs)

    def _zero_grad(self, clear: Callable[..., None], owner: Any, /, *args: Any, **kwargs: Any) -> None:
        """Call ``clear``, the original ``zero_grad``. If that discards gradients that no update has used, as
        in a warm-up, record the fact."""
        if not self.managed and self._backwards > max(self._last_backward.values(), default=0):
            is_module = isinstance(owner, nn.Module)
            params = owner.parameters() if is_module else (p for g in owner.param_groups for p in g["params"])
            if any(param.grad is not None for param in params):
                self._recorder.write(Attempt(base="", ranges=()))
                self.finder.forget_buffers()
        clear(owner, *args, **kwargs)

    # -- updates -------------------------------------------------------------------------------

    def _create_optimizer(
        self, create: Callable[..., None], optimizer: Any, /, *args: Any, **kwargs: Any
    ) -> None:
        create(optimizer, *args, **kwargs)
        self._number_of(optimizer)

    def _number_of(self, optimizer: Any) -> int:
        """Return the optimizer's index in creation order. Register it first if unknown, as when unpickled."""
        known = self.finder.optimizers
        if not any(reference() is optimizer for reference in known):
            known.append(weakref.ref(optimizer))
        return next(number for number, reference in enumerate(known) if reference() is optimizer)

    def _load(self, load: Callable[..., Any], owner: Any, /, *args: Any, **kwargs: Any) -> Any:
        # To refresh a target network is no restore.
        if self.index < 0 or not isinstance(owner, nn.Module) or self.finder.is_trained(owner):
            self.has_loaded = True
        self.finder.forget_buffers()
        return load(owner, *args, **kwargs)

    def _before_step(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        """Record the state before an optimizer steps. Gradients come later, as a closure may compute them."""
        if self.managed or self.finder.reading or self._stepping is not None:  # one optimizer wraps another
            return
        closure = any(map(callable, (*args[1:], *kwargs.values())))
        if not closure and self._last_backward.get(id(optimizer), 0) == self._backwards:
            return  # a step without gradients, with which a library creates the optimizer's state
        settings = self._recorder.settings
        update = Update(index=0, optimizers=[self._number_of(optimizer)])
        # Without groups a restart may begin with any optimizer, so each update shows the state of all.
        optimizers = [optimizer] if settings.grouped else self.finder.live_optimizers()
        self.finder.record_state(update, optimizers)
        begins = not self._stepped or id(optimizer) in self._stepped
        if not settings.grouped and self._backwards not in self._last_backward.values():
            begins = True
        if self._has_undone_warm_up(optimizer, update) or begins:
            self._begin_update(update, optimizers)
        elif self.step > 0:
            self.step -= 1  # this optimizer belongs to the update that the one before it began
        self._stepped.add(id(optimizer))
        update.index = self.index
        if self.numbered:
            update.elastic = True
            update.step = self.step
            update.base = f"{settings.submission}/{self.step}"
            update.lineage = f"{settings.submission}/{self.step + 1}"
        self._injector.stop_if_enough(self.step)
        self._stepping = (optimizer, update)
        self.reached("apply.begin")

    def _begin_update(self, update: Update, optimizers: list[Any]) -> None:
        self._stepped.clear()
        self.index += 1
        self.finder.record_modules(update)
        self.finder.record_variables(update, optimizers)
        self._note_draws()
        update.draws = self._draws
        if self.step < 0:
            settings = self._recorder.settings
            self.step = settings.known.get(
                weights_digest(update), settings.saved_step if self.has_loaded else 0
            )
        if self.index == 0 and self._recorder.struck_before:
            self.reached(RESTORED)
        self.on_update()

    def _has_undone_warm_up(self, optimizer: Any, update: Update) -> bool:
        """Return whether the script has just undone its steps so far, which shows that they were a warm-up.

        A script undoes steps by restoring its initial weights, or by loading other weights. The steps are
        then counted from the start again. Once a script has saved, loading weights no longer indicates a
        warm-up.
        """
        if not self.may_warm_up:
            return False
        weights = weights_digest(update)
        first = self._first_weights.setdefault(id(optimizer), weights)
        jumped = self._last_weights.get(id(optimizer), weights) != weights
        if not (jumped and (self.has_loaded or weights == first)):
            return False
        self._recorder.write(WarmedUp(steps=self.index + 1))
        self.is_past_warm_up = True
        self.index = -1
        self.step = -1 if self._recorder.struck_before else 0
        return True

    def _after_step(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        if self.applying is not None:
            self.finder.record_gradients(self.applying, optimizer)
        if self._stepping is None or self._stepping[0] is not optimizer:
            return
        update = self._stepping[1]
        self._stepping = None
        self._last_backward[id(optimizer)] = self._backwards
        self.finder.record_gradients(update, optimizer)
        self.finder.forget_buffers()
        update.coarse |= self.coarse
        update.after = Update(index=self.index)
        optimizers = [optimizer] if self._recorder.settings.grouped else self.finder.live_optimizers()
        self.finder.record_state(update.after, optimizers)
        self._recorder.write(update)
        self._last_weights |= dict.fromkeys(map(id, optimizers), weights_digest(update.after))
        self.has_loaded = False
        self.reached("apply.done")
        self.step += 1

    # -- random numbers ------------------------------------------------------------------------

    def _note_draws(self) -> None:
        now = random_state_digest()
        self._draws |= self.index > 0 and now != self._random
        self._random = now

    def _begin_epoch(self, create: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        """Begin a DataLoader's epoch, and ignore that the loader draws a seed from torch's random generator.

        That draw must not count as a use of random numbers by the training. Ignoring it hides nothing: if the
        seed matters, the comparison of samples shows the difference.
        """
        is_unchanged = random_state_digest() == self._random
        create(*args, **kwargs)
        if is_unchanged:
            self._random = random_state_digest()


def seed_generators(*key: object) -> None:
    """Seed the global generators from ``key``, so that a script without seeds trains alike in each run."""
    seed = digest(repr(key).encode()) % 2**32
    torch.manual_seed(seed)
    np.random.seed(seed ^ 1)  # torch and NumPy would draw the same bits from one seed
    random.seed(seed)

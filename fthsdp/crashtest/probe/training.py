"""Observes any PyTorch training loop: the batches that are backpropagated, and the steps of optimizers.

Samples are taken where they enter the model, not where they leave a loader. Prefetched batches and
evaluations therefore do not count, and a script needs no DataLoader.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from ..records import Attempt, Batch, Update, weights_digest
from .injector import Injector
from .recorder import Recorder
from .state import StateFinder
from .tensors import random_state_digest, row_digests, tensors_in


def wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function by ``wrapper``, which gets the original as its first argument."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    setattr(owner, name, wrapped)


class TrainingProbe:
    """Records batches and updates, and reports the fault points of a plain loop.

    managed:   a Trainer runs the updates, and ``TrainerProbe`` records them
    applying:  the update that the Trainer is applying; its gradients are added here
    counts:    whether the present batch will be trained
    step:      updates that the state contains; -1 after a restart, until the weights tell
    index:     of this process's latest update
    numbered:  a library numbers the steps and sets ``step``, and its replicas come and go
    """

    def __init__(self, recorder: Recorder, injector: Injector) -> None:
        self._recorder = recorder
        self._injector = injector
        self.finder = StateFinder()
        self.managed = False
        self.applying: Update | None = None
        self.counts: Callable[[], bool] = lambda: True
        self.step = -1 if recorder.struck_before else 0
        self.index = -1
        self.numbered = False
        self.coarse = False
        self._inside = threading.local()
        self._calls = 0
        self._backwards = 0
        self._random = 0
        self._last_backward: dict[int, int] = {}  # by optimizer: the passes before its latest step
        self._stepped: set[int] = set()  # the optimizers that have taken part in the latest update
        self._stepping: tuple[Any, Update] | None = None

    def install(self) -> None:
        wrap(nn.Module, "__call__", self._call)
        wrap(torch.autograd, "backward", self._backward)
        wrap(torch.autograd, "grad", self._backward)
        wrap(torch.optim.Optimizer, "zero_grad", self._zero_grad)
        wrap(nn.Module, "zero_grad", self._zero_grad)
        register_optimizer_step_pre_hook(self._before_step)
        register_optimizer_step_post_hook(self._after_step)

    def reached(self, point: str) -> None:
        if not self.managed and self.step >= 0:
            self._injector.reached(point, self.step)

    # -- batches -------------------------------------------------------------------------------

    def _call(self, call: Callable[..., Any], module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if getattr(self._inside, "module", False) or not torch.is_grad_enabled():
            return call(module, *args, **kwargs)
        if next(module.parameters(), None) is None:  # a loss function or a transform
            return call(module, *args, **kwargs)
        self.reached("compute.launch")
        self._injector.fail_device()
        self._random = self._random or random_state_digest()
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
                    self._recorder.write(batch)
                self.reached("compute.bucket")

        for tensor in tensors_in(output):
            if tensor.grad_fn is not None:
                self.coarse |= tensor.element_size() < 4 or torch.is_autocast_enabled(tensor.device.type)
                tensor.register_hook(arrived)

    def _backward(self, backward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._backwards += 1
        return backward(*args, **kwargs)

    def _zero_grad(self, clear: Callable[..., None], owner: Any, /, *args: Any, **kwargs: Any) -> None:
        """Record that gradients are thrown away which no update has used, as those of a warm-up."""
        if not self.managed and self._backwards > max(self._last_backward.values(), default=0):
            is_module = isinstance(owner, nn.Module)
            params = owner.parameters() if is_module else (p for g in owner.param_groups for p in g["params"])
            if any(param.grad is not None for param in params):
                self._recorder.write(Attempt(base="", ranges=()))
        clear(owner, *args, **kwargs)

    # -- updates -------------------------------------------------------------------------------

    def _before_step(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        """Record the state now. A closure may still compute the gradients, so they come afterwards."""
        if self.managed or self._stepping is not None:  # the second: one optimizer wraps another
            return
        closure = any(map(callable, (*args[1:], *kwargs.values())))
        if not closure and self._last_backward.get(id(optimizer), 0) == self._backwards:
            return  # a step without gradients, with which a library creates the optimizer's state
        begins = not self._stepped or id(optimizer) in self._stepped
        if begins:
            self._stepped.clear()
            self.index += 1
        elif self.step > 0:
            self.step -= 1  # this optimizer belongs to the update that the one before it began
        self._stepped.add(id(optimizer))
        update = Update(index=self.index)
        if self.numbered:
            update.elastic = True
            update.step = self.step
            update.base, update.lineage = (
                f"{self._recorder.settings.submission}/{self.step + n}" for n in (0, 1)
            )
        self.finder.record_state(update, [optimizer])
        if begins:
            self.finder.record_buffers_and_copies(update)
            self.finder.record_possible_averages(update, [optimizer])
        if self.step < 0:
            self.step = self._recorder.settings.known.get(weights_digest(update), 0)
        self._injector.stop_if_enough(self.step)
        self._stepping = (optimizer, update)
        self.reached("apply.begin")

    def _after_step(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        if self.applying is not None:
            self.finder.record_gradients(self.applying, optimizer)
        if self._stepping is None or self._stepping[0] is not optimizer:
            return
        update = self._stepping[1]
        self._stepping = None
        self._last_backward[id(optimizer)] = self._backwards
        self.finder.record_gradients(update, optimizer)
        update.random = self._random
        update.coarse |= self.coarse
        self._recorder.write(update)
        self.reached("apply.done")
        self._random = 0
        self.step += 1

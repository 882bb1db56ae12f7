"""Observes the program's steps: their ends, their tokens, and which memory its optimizers own."""

import itertools
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch._subclasses import FakeTensor
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils._python_dispatch import is_traceable_wrapper_subclass

from . import heap
from .calls import leaves
from .machine import Machine, PlainTorch
from .origins import in_backward
from .timing.recording import LAUNCH
from .timing.work import Work


def watch_optimizers(machine: Machine) -> None:
    """Mark the end of a step whenever an optimizer has stepped."""
    numbers = weakref.WeakKeyDictionary[torch.optim.Optimizer, int]()
    count = itertools.count()

    def stepped(optimizer: torch.optim.Optimizer, *arguments: Any) -> None:
        if not machine.user_pid:
            return
        first = optimizer not in numbers
        if first:
            numbers[optimizer] = next(count)
        owned = list(_owned(optimizer)) if machine.recorder.active else []
        with machine.lock, PlainTorch():
            if first:
                _name_weights(machine, frozen_only=True)
            for purpose, tensor in owned:
                if tensor.is_cuda:
                    machine.name_memory(tensor, purpose)
            stream = machine.backend.current_stream(-1)
            if moved := _moved_on_host(owned):
                machine.substitute(
                    "optimizer on the host", "its time is guessed from the bytes that it moves"
                )
                machine.recorder.add_work(
                    LAUNCH, stream, Work("host's optimizer", "host_compute", bytes=moved)
                )
            machine.recorder.optimizer_stepped(stream, numbers[optimizer])

    machine.on_out_of_memory = lambda: _name_weights(machine, frozen_only=False)
    disable: Any = torch.compiler.disable
    register_optimizer_step_post_hook(disable(stepped))


def _name_weights(machine: Machine, frozen_only: bool) -> None:
    """Label the GPU memory of parameters that no optimizer has labelled, for the memory report. They are
    found on the heap."""
    with PlainTorch():
        # ``isinstance`` would wake up lazy proxies of other libraries.
        for weight in [each for each in heap.get_objects() if issubclass(type(each), Tensor)]:
            if isinstance(weight, torch.nn.Parameter) and not (frozen_only and weight.requires_grad):
                for part in _local_parts(weight):
                    if part.is_cuda:
                        machine.name_memory(part, "parameters" if weight.requires_grad else "frozen weights")


def _moved_on_host(owned: list[tuple[str, Tensor]]) -> int:
    """Return the bytes that an optimizer reads and writes on the host. It only reads the gradients."""
    on_host = [(purpose, tensor) for purpose, tensor in owned if tensor.is_cpu and tensor.ndim]
    if not any(purpose == "parameters" for purpose, _ in on_host):
        return 0  # state that only rests on the host is updated on the GPU, and its copies are timed
    return sum(tensor.nbytes * (1 if purpose == "gradients" else 2) for purpose, tensor in on_host)


def _owned(optimizer: torch.optim.Optimizer) -> Iterator[tuple[str, Tensor]]:
    states = getattr(optimizer, "state", {})
    for group in getattr(optimizer, "param_groups", ()):
        for parameter in group["params"]:
            state = states.get(parameter)
            kept = leaves(list(state.values())) if isinstance(state, dict) else []
            gradient = parameter.grad if parameter.is_leaf else None
            yield from (("optimizer state", part) for value in kept for part in _local_parts(value))
            yield from (("gradients", part) for part in _local_parts(gradient))
            if parameter.requires_grad or gradient is not None or kept:
                yield from (("parameters", part) for part in _local_parts(parameter))


def _local_parts(value: Any) -> list[Tensor]:
    """Return the plain tensors in a value, such as the shard of a DTensor."""
    if isinstance(value, FakeTensor):  # torch.compile keeps some, and they have no memory
        return []
    if is_traceable_wrapper_subclass(value):
        return [part for name in value.__tensor_flatten__()[0] for part in _local_parts(getattr(value, name))]
    return [value] if isinstance(value, Tensor) else []


class Embedding:
    """The kernel of ``aten::embedding``. It counts tokens once, even if several tables look them up."""

    def __init__(self, machine: Machine) -> None:
        self._recorder = machine.recorder
        self._counted = -1  # the count of backward operations then: a backward pass ends a microbatch
        self._indices: Callable[[], Tensor | None] = lambda: None

    def __call__(self, weight: Tensor, indices: Tensor, *options: Any) -> Tensor:
        if weight.ndim != 2:
            raise RuntimeError("'weight' must be 2-D")
        if indices.dtype not in (torch.int64, torch.int32):
            raise RuntimeError(f"embedding: expected indices of type int64 or int32, but got {indices.dtype}")
        passes = self._recorder.backward_flops
        with PlainTorch():
            if not (in_backward() or (passes == self._counted and self._indices() is indices)):
                self._counted = passes
                self._indices = weakref.ref(indices)
                self._recorder.count_tokens(indices.numel(), len(weight))
            return weight.index_select(0, indices.reshape(-1)).view(*indices.shape, weight.size(1))

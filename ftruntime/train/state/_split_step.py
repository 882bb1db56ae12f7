"""Splits the step of an optimizer where its temporary tensors would raise the peak of a GPU's memory.

Foreach kernels, the default on a GPU, make temporaries for all parameters at once. But the GPU idles during
the Python of each further ``step()``. So the parameters are cut into small parts, and one call takes as many
of these as fit into the memory that the activations have left. Usually that is all of them.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import compress
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn, optim
from torch.distributed.tensor import DTensor

from ftruntime.train.model.tensor_memory import local

from .partial_steps import in_turns

PARTS: Final = 16  # or more, if there are many tensors
PART_TENSORS: Final = 64  # on average at most, since DTensor's first dispatch is quadratic in a list's length
MOST_COPIES: Final = 4  # of a parameter, in the temporaries or in the state of one of torch's optimizers
SMALL_BYTES: Final = 20 << 20  # one segment of the allocator, by which a small model may raise the peak
ADAMS: Final = (optim.Adam, optim.AdamW)


class SplitStep:
    """Steps an ``optimizer`` that treats each parameter independently."""

    def __init__(self, optimizer: optim.Optimizer) -> None:
        self._optimizer = optimizer
        self._parts = _Parts(optimizer, [])
        self._whole_at: tuple[torch.device, _Usage] | None = None  # where one call last took all parameters

    def step(self) -> None:
        """Take one step, in as few calls as the memory allows."""
        if self._fits_as_before():
            self._optimizer.step()
            return
        if len(calls := self._params_of_calls()) < 2:
            self._optimizer.step()
            if not self._fits_as_before():  # it has needed more than the cache, which may not stay free
                self._whole_at = None
            return
        grads = [(param, param.grad) for params in calls for param in params]
        for _ in in_turns(calls):
            self._optimizer.step()
        for param, grad in grads:
            param.grad = grad

    def _fits_as_before(self) -> bool:
        """Return whether the memory is as it was for the last whole step. The GPU idles during a new plan."""
        if self._whole_at is None:
            return False
        device, before = self._whole_at
        now = _usage(device)
        return now.allocated_bytes <= before.allocated_bytes and now.reserved_bytes == before.reserved_bytes

    def _params_of_calls(self) -> list[list[nn.Parameter]]:
        self._whole_at = None
        groups = self._optimizer.param_groups
        on_gpu = any(not param.is_cpu for group in groups for param in group["params"][:1])
        if not any(_takes_lists(group, on_gpu) for group in groups):
            return []
        params = [param for group in groups for param in group["params"] if param.grad is not None]
        if list(map(id, params)) != self._parts.ids:
            self._parts = _Parts(self._optimizer, params)
        if not self._parts.may_join:
            return self._parts.params
        device = params[0].device
        try:
            usage = _usage(device)
        except RuntimeError:  # a pluggable allocator, such as RMM, has no statistics
            return self._parts.params
        calls = list(self._parts.joined(self._most_param_bytes(device, usage)))
        trained = sum(p.requires_grad or p.grad is not None for group in groups for p in group["params"])
        if len(calls) == 1 and len(params) == trained:
            self._whole_at = device, usage
        return calls

    def _most_param_bytes(self, device: torch.device, usage: _Usage) -> int:
        """Return the size of the parameters that one call may update now."""
        optimizer, param_bytes = self._optimizer, sum(self._parts.sizes_bytes)
        is_frugal = type(optimizer) in ADAMS and not any(map(_copies_gradients, optimizer.param_groups))
        copies = 1 if is_frugal else MOST_COPIES
        below_peak_bytes, free_bytes = usage.peak_bytes - usage.allocated_bytes, _free_bytes(device, usage)
        if copies * param_bytes <= SMALL_BYTES:
            below_peak_bytes = max(below_peak_bytes, SMALL_BYTES)
        room_bytes = min(below_peak_bytes, free_bytes // 2)  # the allocator rounds sizes up
        if not set(map(id, compress(optimizer.state, optimizer.state.values()))).issuperset(self._parts.ids):
            room_bytes -= MOST_COPIES * param_bytes  # this step may allocate the state
        return room_bytes // copies


class _Parts:
    """Cuts ``params`` into parts, alike at all ranks.

    may_join:  whether a rank may join parts as its own memory allows, and still gets the bits of the others
    """

    def __init__(self, optimizer: optim.Optimizer, params: Sequence[nn.Parameter]) -> None:
        self.ids = list(map(id, params))
        total = max(1, sum(param.numel() for param in params))
        count = max(PARTS, len(params) // PART_TENSORS)
        parts: dict[int, list[nn.Parameter]] = {}
        before = 0
        for param in params:
            parts.setdefault(before * count // total, []).append(param)
            before += param.numel()
        self.params = list(parts.values())
        self.sizes_bytes = [sum(local(param).nbytes for param in part) for part in self.params]
        # Only Adam's kernels get local shards. Others may run collectives, in an order that the parts decide.
        is_local = type(optimizer) in ADAMS or not any(isinstance(param, DTensor) for param in params)
        has_one_device = len({param.device for param in params}) == 1
        self.may_join = is_local and has_one_device and all(map(_suits_foreach_kernels, params))

    def joined(self, most_bytes: int) -> Iterator[list[nn.Parameter]]:
        params: list[nn.Parameter] = []
        held_bytes = 0
        for part, size_bytes in zip(self.params, self.sizes_bytes, strict=True):
            if params and held_bytes + size_bytes > most_bytes:
                yield params
                params, held_bytes = [], 0
            params += part
            held_bytes += size_bytes
        yield params


def _takes_lists(group: Mapping[str, Any], on_gpu: bool) -> bool:
    """Return whether torch steps ``group`` with its foreach kernels, which are the default on a GPU."""
    foreach = group.get("foreach")
    return not group.get("fused") and (on_gpu if foreach is None else bool(foreach))


def _copies_gradients(group: Mapping[str, Any]) -> bool:
    return bool(group["maximize"] or (group["weight_decay"] and not group["decoupled_weight_decay"]))


def _suits_foreach_kernels(param: Tensor) -> bool:
    """Return False if torch would send a whole list with ``param`` to kernels that may round otherwise."""
    assert param.grad is not None
    shard, grad = local(param), local(param.grad)
    is_dense = shard.is_contiguous() or shard.is_contiguous(memory_format=torch.channels_last)
    strides = zip(shard.shape, shard.stride(), grad.stride(), strict=True)
    is_alike = all(size == 1 or own == other for size, own, other in strides)
    return type(shard) in (Tensor, nn.Parameter) and shard.is_cuda and is_dense and is_alike


class _Usage(NamedTuple):
    allocated_bytes: int
    peak_bytes: int
    reserved_bytes: int


def _usage(device: torch.device) -> _Usage:
    stats = torch.cuda.memory_stats_as_nested_dict(device)
    allocated, reserved = stats["allocated_bytes"]["all"], stats["reserved_bytes"]["all"]
    return _Usage(allocated["current"], allocated["peak"], reserved["current"])


def _free_bytes(device: torch.device, usage: _Usage) -> int:
    """Return how much more the allocator could reserve. Its cache does not count. That may belong to a CUDA
    graph, or have only small blocks, which each step would then have to release and reserve anew."""
    free_bytes, total_bytes = torch.cuda.mem_get_info(device)
    allowed_bytes = int(torch.cuda.get_per_process_memory_fraction(device) * total_bytes)
    return min(free_bytes, allowed_bytes - usage.reserved_bytes)

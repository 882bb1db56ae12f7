"""Computes the GPU memory that a mocked model would need, without allocating it."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from ftruntime.train.model.bucket_groups import local
from ftruntime.train.torch_internals import param_groups_of

from .model import mocked


class Footprint(NamedTuple):
    """Holds a mocked model's number of parameters, and the bytes that this rank's GPU would need.

    numbers:     the number of parameters in the whole model
    parameters:  the bytes of this rank's shard
    gradients:   the bytes of that shard's gradients
    optimizer:   the bytes of the optimizer's tensors; 0 before it has any
    gathered:    the bytes of two unsharded FSDP modules: the one that computes, and the next
    kept:        the bytes of the activations that modules saved for backward in the last forward pass
    """

    numbers: int
    parameters: int
    gradients: int
    optimizer: int
    gathered: int
    kept: int

    @property
    def total(self) -> int:
        return sum(self[1:])

    def __str__(self) -> str:
        parts = ", ".join(f"{n} {size / 1e9:.1f}" for n, size in zip(self._fields[1:], self[1:], strict=True))
        size = f"{self.numbers / 1e9:.1f} billion parameters"
        return f"{size}; a GPU would hold {self.total / 1e9:.1f} GB: {parts}"


def footprint(model: nn.Module, optimizer: torch.optim.Optimizer | None = None) -> Footprint:
    """Return the GPU memory that a model would need. Call it after ``mock_modules`` and a forward pass."""
    parameters = list(model.parameters())
    shards = {name: local(p) for name, p in model.named_parameters()}
    units = sorted((_whole(m) for m in model.modules() if isinstance(m, FSDPModule)), reverse=True)
    return Footprint(
        numbers=sum(p.numel() for p in parameters),
        parameters=sum(shard.nbytes for shard in shards.values()),
        gradients=sum(local(p).nbytes for p in parameters if p.requires_grad),
        optimizer=0 if optimizer is None else _optimizer(model, shards, optimizer),
        gathered=sum(units[:2]),
        kept=mocked(model).common.kept,
    )


def _optimizer(model: nn.Module, shards: dict[str, Tensor], optimizer: torch.optim.Optimizer) -> int:
    """Return the bytes of the real model's optimizer state, scaled up from that of the small stand-ins."""
    size = 0
    for name, value in mocked(model).values.items():
        kept = [t for t in optimizer.state.get(value, {}).values() if isinstance(t, Tensor)]
        size += shards[name].nbytes * sum(tensor.ndim == value.ndim for tensor in kept)
    return size


def _whole(module: FSDPModule) -> int:
    groups = param_groups_of(module)
    sharded = [param.sharded_param for group in groups for param in group.fsdp_params]
    return sum(param.numel() * param.element_size() for param in sharded)

"""Runs the real FSDP2 code over mocked parameters, and sends only small tensors in its collectives.

``fully_shard`` shards, gathers and frees meta tensors, in its usual order and at its usual times. Its custom
all-gather and reduce-scatter are set to send small real tensors over the same process group.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp._fully_shard._fsdp_collectives import DefaultAllGather, DefaultReduceScatter
from torch.distributed.tensor import DTensor, Shard

from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.bucket_groups import Group, Piece, local

from .border import Boundary
from .small import small, small_gradient


class Bucket:
    """Wraps one FSDP module and its parameter ``group``, and gives the trainer small stand-in gradients.

    names:   the names of its trained parameters
    values:  this rank's shard of their small stand-ins
    """

    def __init__(self, module: Any, group: Any, names: dict[int, str], boundary: Boundary) -> None:
        self._module, self._boundary = module, boundary
        trained = [p for p in group.fsdp_params if p.sharded_param.requires_grad]
        self.names = [names[id(p.sharded_param)] for p in trained]
        self._salt = zlib.crc32("".join(self.names).encode())
        ranks, position = group.mesh_info.shard_mesh_size, group.mesh_info.shard_mesh_rank
        if ranks == 1:
            raise ConfigError("fully_shard over one rank is not mocked: leave it out there")
        self._numels = [p.padded_sharded_param_size.numel() for p in trained]
        pairs = zip(self.names, self._numels, strict=True)
        mesh = group.mesh_info.mesh
        self.values = [_sharded(small(name, numel, position), mesh) for name, numel in pairs]
        self.elements = sum(local(value).numel() for value in self.values)
        self._whole = torch.empty(ranks * self.elements)
        self._sum = torch.empty(self.elements)
        self._group = group
        group._validate_no_meta_params = _skip_check  # FSDP would reject meta parameters as not loaded
        module.set_custom_all_gather(_Gather(self))
        module.set_custom_reduce_scatter(_Reduce(self))

    def group(self) -> Group:
        """Return this bucket as a ``Group`` of parameters that ``ftruntime.train`` can train."""
        pieces, start = [], 0
        for value in self.values:
            pieces.append(Piece(value, start, local(value).numel()))
            start += local(value).numel()
        return Group(self.elements, tuple(pieces), self)

    def mine(self) -> Tensor:
        return torch.cat([local(value) for value in self.values])

    def gradient(self) -> Tensor:
        """Return the unsharded gradient of the small stand-in parameters, for this rank's samples."""
        return small_gradient(self._whole, self._boundary.seed, self._boundary.rows, self._salt)

    # -- what the trainer asks of an FSDP module -------------------------------------------------

    def hooked(self, hook: Callable[[Tensor], object]) -> AbstractContextManager[None]:
        """Register ``hook`` with FSDP. It receives the reduced gradients of the small stand-in parameters,
        since the full-size gradients have no values."""

        def reduced(flat: Tensor) -> None:
            if len(flat) != sum(self._numels):
                raise ConfigError(f"some parameter of {self.names[0]} ... {self.names[-1]} has no gradient")
            hook(self._sum)

        self._module.set_gradient_divide_factor(1.0)
        self._module.set_force_sum_reduction_for_comms(True)
        self._module.set_all_reduce_hook(reduced)
        return nullcontext()


class _Gather(DefaultAllGather):
    """Replaces FSDP's all-gather. Only small stand-ins are sent; the real parameters stay meta tensors."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket

    def allocate(self, size: Any, *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(size, dtype=dtype, device="meta")

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False
    ) -> Any:
        return super().__call__(self._bucket._whole, self._bucket.mine(), group, async_op)


class _Reduce(DefaultReduceScatter):
    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket

    def allocate(self, size: Any, *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(size, dtype=dtype, device="meta")

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, async_op: bool = False
    ) -> Any:
        return super().__call__(self._bucket._sum, self._bucket.gradient(), group, op, async_op)


def _sharded(value: Tensor, mesh: DeviceMesh) -> nn.Parameter:
    """Wrap ``value`` as a sharded DTensor, as FSDP does, so that checkpoints keep each rank's part."""
    return nn.Parameter(DTensor.from_local(value, mesh, [Shard(0)], run_check=False))


def _skip_check() -> None:
    """Do nothing, in place of FSDP's check that no parameter is on the meta device."""

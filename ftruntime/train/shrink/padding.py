"""Pads tensor-parallel layers with zeros, so that they split evenly among the ranks of a shrunk replica.

Only the script's model is padded. The optimizer updates master shards in the whole replica's layout, so the
padding enters no state, no reduced gradient and no checkpoint.
"""

import os
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    ParallelStyle,
    RowwiseParallel,
    parallelize_module,
)

from ftruntime.protocol.errors import ConfigError


class Padding(NamedTuple):
    """Describes dimension ``dim`` of a layer's weight, which has the true length ``size``.

    heads:   the number of blocks in that dimension that must stay on one rank each, or 0
    uneven:  whether the layer gets shards of unequal size instead of padding
    """

    dim: int
    size: int
    heads: int
    uneven: bool

    def padded_size(self, ranks: int) -> int:
        blocks = self.heads or self.size
        return self.size if self.uneven else -(-blocks // ranks) * ranks * (self.size // blocks)

    def resized(self, tensor: Tensor, size: int) -> Tensor:
        """Return ``tensor`` cut or padded to ``size``. For a DTensor, all ranks must call it."""
        if tensor.ndim <= self.dim or tensor.shape[self.dim] == size:
            return tensor
        if isinstance(tensor, DTensor):
            whole = self.resized(tensor.full_tensor().detach(), size)
            return distribute_tensor(whole, tensor.device_mesh, tensor.placements, src_data_rank=None)
        later_dims = (0, 0) * (tensor.ndim - 1 - self.dim)
        return nn.functional.pad(tensor, (*later_dims, 0, size - tensor.shape[self.dim]))


class Padded(ParallelStyle):
    """A tensor-parallel style whose layer also fits a group that has lost a GPU (docs/cluster.md).

    ``style`` is a ``ColwiseParallel`` or a ``RowwiseParallel``. For all four projections of attention,
    ``heads`` is the number of key-value heads. In a replica with all its GPUs, this only applies ``style``.
    """

    def __init__(self, style: ColwiseParallel | RowwiseParallel, heads: int = 0) -> None:
        self._style = style
        self._heads = heads

    def _apply(self, module: nn.Module, device_mesh: DeviceMesh) -> nn.Module:
        padding = vars(module)["fthsdp_padding"] = self._padding_of(module)
        if padding and (size := padding.padded_size(device_mesh.size())) > padding.size:
            if not os.environ.get("FTHSDP_MISSING"):
                raise ConfigError(
                    f"{padding.heads or padding.size} heads or features of {module} do not divide among "
                    f"{device_mesh.size()} ranks, and only a shrunk replica is padded: change one of the two"
                )
            _pad(module, padding, size)
        return parallelize_module(module, device_mesh, self._style, src_data_rank=self.src_data_rank)

    def _padding_of(self, module: nn.Module) -> Padding | None:
        style = self._style
        if isinstance(module, nn.Linear) and isinstance(style, ColwiseParallel):
            dim, is_local = 0, style.use_local_output and style.output_layouts[0].is_shard()
        elif isinstance(module, nn.Linear | nn.Embedding) and isinstance(style, RowwiseParallel):
            if style.use_local_output and style.output_layouts[0].is_shard():
                return None  # sequence parallelism with plain tensors needs a length that divides
            dim = int(isinstance(module, nn.Linear))
            is_local = bool(dim) and style.input_layouts[0].is_shard()
        else:
            raise ConfigError(
                f"Padded cannot apply {type(style).__name__} to a {type(module).__name__}: leave Padded out"
            )
        size = module.weight.shape[dim]
        if self._heads < 0 or size % (self._heads or 1):
            raise ConfigError(f"heads is {self._heads} for {module}: it must divide {size}")
        # DTensor keeps track of unequal shards, so logits that it gathers or reduces need no padding.
        return Padding(dim, size, self._heads, uneven=not (is_local or self._heads))


def _pad(module: nn.Module, padding: Padding, size: int) -> None:
    """Pad the parameters of ``module`` to ``size``. Its state_dict keeps the true shapes."""
    params = dict(module.named_parameters(recurse=False))
    names = list(params)
    for name, param in params.items():
        setattr(module, name, nn.Parameter(padding.resized(param.detach(), size), param.requires_grad))

    def resize(state: dict[str, Any], prefix: str, size: int) -> None:
        for key in (prefix + name for name in names if prefix + name in state):
            state[key] = padding.resized(state[key], size)

    module.register_state_dict_post_hook(lambda _, state, prefix, __: resize(state, prefix, padding.size))
    module.register_load_state_dict_pre_hook(lambda _, state, prefix, *__: resize(state, prefix, size))


def paddings_of(model: nn.Module) -> dict[Tensor, Padding]:
    """Return the parameters that ``Padded`` covers. Layers that share one must agree on its padding."""
    found: dict[Tensor, Padding | None] = {}
    for module in model.modules():
        padding = vars(module).get("fthsdp_padding")
        for param in module.parameters(recurse=False):
            found[param] = padding if found.get(param, padding) == padding else None
    return {param: padding for param, padding in found.items() if padding and padding.dim < param.ndim}

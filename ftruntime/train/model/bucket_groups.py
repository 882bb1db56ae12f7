"""Divides a model's gradients into buckets, and records where each parameter lies in its bucket.

Each FSDP2 parameter group is a bucket: the flat reduced shard of its trained parameters. Parameters outside
FSDP are cut into buckets of some megabytes. Buckets are numbered from the last parameter to the first.
Their sizes may differ between the ranks of a replica, since each position has its own ring.
"""

import re
from collections import Counter
from collections.abc import Iterator, Sequence, Sized
from typing import Any, NamedTuple, Protocol, runtime_checkable

import torch
from torch import nn
from torch.distributed.tensor import DTensor

from ftruntime.protocol.errors import ConfigError

from .fsdp import FsdpGroup, fsdp_groups
from .replica_collectives import largest
from .tensor_memory import is_dense
from .tensor_memory import local as local

PLAIN_BYTES = 25 << 20
SAMPLED = 64  # elements that stand for a tensor
TYPES = (torch.float32, torch.bfloat16)
WRAPPERS = re.compile(
    r"_orig_mod\.|_checkpoint_wrapped_module\.|^_model_part_\d+\."
)  # in names of parameters


class Piece(NamedTuple):
    """The span of a bucket, ``numel`` elements from ``start``, that holds the local gradient of ``param``."""

    param: nn.Parameter
    start: int
    numel: int


class Group(NamedTuple):
    """One gradient bucket. ``module`` is the ``FsdpGroup`` that fills it, or None for parameters outside
    FSDP."""

    elements: int
    pieces: tuple[Piece, ...]
    module: Any


@runtime_checkable
class Grouped(Protocol):
    """A model that defines its own gradient buckets."""

    def groups(self) -> list[Group]: ...


def gradient_dtype(param: torch.Tensor) -> torch.dtype:
    """Return the type in which plain torch would all-reduce the gradient of ``param``."""
    is_half = param.dtype == torch.bfloat16 and getattr(param, "grad_dtype", None) == torch.bfloat16
    return torch.bfloat16 if is_half else torch.float32


def is_narrow(block: Sized, group: Group) -> bool:
    """Return whether ``block``, the bytes of the bucket ``group``, holds bfloat16 in place of float32."""
    return len(block) == 2 * group.elements


def floats_of(block: torch.Tensor, group: Group) -> torch.Tensor:
    """View ``block``, the bytes of the bucket ``group``, as its numbers."""
    return block.view(torch.bfloat16 if block.numel() == 2 * group.elements else torch.float32)


def one_module(model: nn.Module | Sequence[nn.Module]) -> nn.Module:
    """Return ``model`` as one module, wrapping a list of this rank's pipeline stages in a container.

    ``WRAPPERS`` removes the container's prefixes from parameter names.
    """
    if isinstance(model, nn.Module):
        return model
    return nn.ModuleDict({f"_model_part_{index}": part for index, part in enumerate(model)})


def check_distinct_names(model: nn.Module) -> None:
    """Raise ConfigError if two modules of a list that ``one_module`` has wrapped use the same parameter
    name."""
    for name, count in Counter(WRAPPERS.sub("", name) for name, _ in model.named_parameters()).items():
        if count > 1:
            raise ConfigError(
                f"{count} modules of the list have a parameter {name}, and a list is for pipeline stages: "
                'give separate models as nn.ModuleDict({"generator": generator, ...})'
            )


def device_of(model: nn.Module) -> torch.device:
    """Return the device of the model's parameters, or the CPU if it has none."""
    first = next(iter(model.parameters()), None)
    return torch.device("cpu") if first is None else first.device


def groups_of(model: nn.Module) -> list[Group]:
    """Return the gradient buckets of ``model``. Raises ConfigError if the model cannot be trained."""
    _check(model)
    if isinstance(model, Grouped) and callable(model.groups):  # in a ResNet it is a number
        return model.groups()
    sharded = fsdp_groups(model)
    covered = {id(param) for group in sharded for param in group.params}
    rest = {name: p for name, p in model.named_parameters() if p.requires_grad and id(p) not in covered}
    for name, param in rest.items():
        if sharded and not isinstance(param, DTensor):
            raise ConfigError(
                f"parameter {name} belongs to no FSDP module: call fully_shard on the whole model"
            )
    groups = [*(_fsdp(group) for group in sharded if group.params), *_plain(list(rest.values()))]
    return _padded(groups)


def plain_groups(params: list[nn.Parameter]) -> list[Group]:
    """Return buckets for the non-FSDP ``params``, in reverse order. All ranks of the replica must call it."""
    return _padded(list(_plain(params)))


def _padded(groups: list[Group]) -> list[Group]:
    """Append empty buckets until all pipeline stages have equally many, as the event logs assume."""
    most = largest(len(groups))
    if not most:
        raise ConfigError("all parameters of the model are frozen: set requires_grad on those to be trained")
    return groups + [Group(1, (), None)] * (most - len(groups))


def _fsdp(group: FsdpGroup) -> Group:
    pairs = zip(group.params, group.starts, strict=True)
    return Group(group.elements, tuple(Piece(p, start, local(p).numel()) for p, start in pairs), group)


def _plain(params: list[nn.Parameter]) -> Iterator[Group]:
    pieces: list[Piece] = []
    start = 0
    for param in reversed(params):
        pieces.append(Piece(param, start, local(param).numel()))
        start += pieces[-1].numel
        if start * 4 >= PLAIN_BYTES:
            yield Group(start, tuple(pieces), None)
            pieces = []
            start = 0
    if pieces:
        yield Group(max(start, 1), tuple(pieces), None)


def _check(model: nn.Module) -> None:
    """Raise ConfigError for a parameter whose device, type or memory layout is not supported."""
    device = device_of(model)
    for name, param in model.named_parameters():
        if nn.parameter.is_lazy(param):
            raise ConfigError(f"parameter {name} is lazy: run one forward pass before the Trainer is made")
        shard = local(param)
        if shard.device.type == "meta":
            raise ConfigError(f"parameter {name} is on meta, where it has no value: give it one")
        if shard.device != device:
            raise ConfigError(f"parameter {name} is on {shard.device}, not on {device}: put all on one")
        if param.requires_grad and shard.dtype not in TYPES:
            raise ConfigError(
                f"parameter {name} is {shard.dtype}: replicas sum gradients in float32, which fits "
                "float32 and bfloat16 parameters; FSDP's mixed precision policy may compute in another type"
            )
        if not is_dense(shard):
            raise ConfigError(f"parameter {name} is a view with gaps in memory: call .contiguous() on it")


def sampled_elements(tensor: torch.Tensor) -> torch.Tensor:
    """Return a copy of up to ``SAMPLED`` elements of this rank's shard, at even distances."""
    shard = local(tensor).detach()
    while shard.ndim > 1 and not shard.is_contiguous() and shard.numel():  # flattening would copy it all
        shard = shard[-1]
    stride = (shard.numel() // SAMPLED + 1) | 1  # an odd one does not stay in one column
    return shard.reshape(-1)[::stride].clone(memory_format=torch.contiguous_format)

"""Which box of a tensor each rank holds, in a form whose size does not grow with the ranks."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import NamedTuple

from torch import Tensor
from torch.distributed.tensor import DTensor, Shard
from torch.distributed.tensor.placement_types import _StridedShard

from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.bucket_groups import local
from ftruntime.train.model.layout import Dim, dims_of


class Box(NamedTuple):
    """The elements from ``starts`` up to ``ends`` in each dimension."""

    starts: tuple[int, ...]
    ends: tuple[int, ...]

    @property
    def shape(self) -> tuple[int, ...]:
        return tuple(max(end - start, 0) for start, end in zip(self.starts, self.ends, strict=True))

    @property
    def numel(self) -> int:
        return math.prod(self.shape)

    def overlap(self, other: Box) -> Box:
        return Box(tuple(map(max, self.starts, other.starts)), tuple(map(min, self.ends, other.ends)))

    def within(self, outer: Box) -> tuple[slice, ...]:
        """Its index in a tensor that holds ``outer``."""
        spans = zip(self.starts, self.ends, outer.starts, strict=True)
        return tuple(slice(start - origin, end - origin) for start, end, origin in spans)


class Axis(NamedTuple):
    """A dimension of a mesh: ``size`` ranks that are ``stride`` apart."""

    stride: int
    size: int

    def coordinate(self, rank: int) -> int:
        return rank // self.stride % self.size

    def moved(self, rank: int, coordinate: int) -> int:
        """The rank that differs from ``rank`` only by having ``coordinate``."""
        return rank + (coordinate - self.coordinate(rank)) * self.stride


class Split(NamedTuple):
    """Dimension ``dim`` of a tensor is cut along ``axis``, as by ``torch.chunk``."""

    axis: Axis
    dim: int

    def length(self, box: Box) -> int:
        """Of all chunks but the last ones, which may be shorter or empty."""
        return -(-box.shape[self.dim] // self.axis.size)

    def chunk(self, box: Box, coordinate: int) -> Box:
        starts, ends, dim = list(box.starts), list(box.ends), self.dim
        starts[dim] = min(starts[dim] + coordinate * self.length(box), ends[dim])
        ends[dim] = min(starts[dim] + self.length(box), ends[dim])
        return Box(tuple(starts), tuple(ends))


class Sharding(NamedTuple):
    """A tensor of ``shape`` after ``splits``, in that order. Ranks along other axes hold copies."""

    shape: tuple[int, ...]
    splits: tuple[Split, ...] = ()

    def copies(self, ranks: int) -> int:
        return ranks // math.prod(split.axis.size for split in self.splits)

    def box(self, rank: int) -> Box:
        box = Box((0,) * len(self.shape), self.shape)
        for split in self.splits:
            box = split.chunk(box, split.axis.coordinate(rank))
        return box

    def holders(self, wanted: Box, near: int) -> Iterator[tuple[int, Box]]:
        """Ranks with their parts of ``wanted``, each element once. Of copies, those in line with ``near``."""
        found = [(near, Sharding(self.shape).box(0))] if wanted.numel else []
        for split in self.splits:
            found = [
                (split.axis.moved(rank, coordinate), split.chunk(box, coordinate))
                for rank, box in found
                for coordinate in _overlapping(split, box, wanted)
            ]
        return ((rank, box.overlap(wanted)) for rank, box in found)


def _overlapping(split: Split, box: Box, wanted: Box) -> range:
    span, length = box.overlap(wanted).within(box)[split.dim], split.length(box)
    return range(span.start // length, -(-span.stop // length))


def axis_of(dim: Dim) -> Axis:
    """Of a dimension with several ranks. Raises ConfigError."""
    axis = Axis(dim.ranks[1] - dim.ranks[0], len(dim.ranks))
    if axis.stride < 1 or dim.ranks != tuple(axis.moved(dim.ranks[0], at) for at in range(axis.size)):
        raise ConfigError(f"the ranks along mesh dimension {dim.name!r} are permuted: use replica_mesh()")
    return axis


def shardings_of(params: dict[str, Tensor], rank: int) -> list[Sharding]:
    """Raises ConfigError for a parameter whose shard at ``rank``, this one, is not such a box."""
    meshes = {param.device_mesh for param in params.values() if isinstance(param, DTensor)}
    axes = {mesh: {i: axis_of(d) for i, d in enumerate(dims_of(mesh)) if len(d.ranks) > 1} for mesh in meshes}
    found = []
    for name, param in params.items():
        splits = _splits(name, param, axes[param.device_mesh]) if isinstance(param, DTensor) else ()
        found.append(Sharding(tuple(param.shape), splits))
        if type(local(param)) is not Tensor:
            raise ConfigError(f"parameter {name} is a {type(local(param)).__name__}: use plain tensors")
        box, shard = found[-1].box(rank), local(param)
        if box.shape != shard.shape and (box.numel or shard.numel()):
            raise ConfigError(f"parameter {name} is not cut as by torch.chunk: use distribute_tensor")
    return found


def _splits(name: str, param: DTensor, axes: dict[int, Axis]) -> tuple[Split, ...]:
    """FSDP's strided shard is a chunk of what tensor parallelism has left."""
    splits: list[Split] = []
    placed = [(param.placements[index], axis) for index, axis in axes.items()]
    for placement, axis in sorted(placed, key=lambda pair: isinstance(pair[0], _StridedShard)):
        if isinstance(placement, Shard | _StridedShard):
            dim = placement.dim % param.ndim
            before = math.prod(split.axis.size for split in splits if split.dim == dim)
            if getattr(placement, "split_factor", before) == before:
                splits.append(Split(axis, dim))
                continue
        if not placement.is_replicate():
            raise ConfigError(f"parameter {name} is placed as {placement!r}: use Shard or Replicate")
    return tuple(splits)

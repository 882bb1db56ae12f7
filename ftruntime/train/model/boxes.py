"""Describes which rectangular block (box) of a tensor each rank holds. The size of the description does not
grow with the number of ranks."""

import math
from collections.abc import Iterator
from typing import NamedTuple

from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Shard

from ftruntime.protocol.errors import ConfigError
from ftruntime.train.torch_internals import StridedShard

from .bucket_groups import local
from .layout import Dim, dims_of


class Box(NamedTuple):
    """A rectangular block of a tensor: the elements from ``starts`` up to ``ends`` in each dimension."""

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

    def without(self, other: Box) -> list[Box]:
        """Return disjoint boxes that together cover this box minus ``other``."""
        inner = self.overlap(other)
        if not inner.numel:
            return [self]
        rest = []
        for dim in range(len(self.starts)):
            starts = inner.starts[:dim] + self.starts[dim:]
            ends = inner.ends[:dim] + self.ends[dim:]
            rest.append(Box(starts, (*ends[:dim], inner.starts[dim], *ends[dim + 1 :])))
            rest.append(Box((*starts[:dim], inner.ends[dim], *starts[dim + 1 :]), ends))
        return [box for box in rest if box.numel]

    def within(self, outer: Box) -> tuple[slice, ...]:
        """Return the slices that select this box from a tensor that holds the box ``outer``."""
        spans = zip(self.starts, self.ends, outer.starts, strict=True)
        return tuple(slice(start - origin, end - origin) for start, end, origin in spans)


class Axis(NamedTuple):
    """A dimension of a mesh: ``size`` ranks that are ``stride`` apart."""

    stride: int
    size: int

    def coordinate(self, rank: int) -> int:
        return rank // self.stride % self.size

    def moved(self, rank: int, coordinate: int) -> int:
        """Return the rank reached from ``rank`` by moving along this axis to ``coordinate``."""
        return rank + (coordinate - self.coordinate(rank)) * self.stride


class Split(NamedTuple):
    """Says that tensor dimension ``dim`` is divided among the ranks along ``axis``, as by ``torch.chunk``."""

    axis: Axis
    dim: int

    def length(self, box: Box) -> int:
        """Return the length of a full chunk of ``box``. The last chunks may be shorter or empty."""
        return -(-box.shape[self.dim] // self.axis.size)

    def chunk(self, box: Box, coordinate: int) -> Box:
        starts = list(box.starts)
        ends = list(box.ends)
        dim = self.dim
        starts[dim] = min(starts[dim] + coordinate * self.length(box), ends[dim])
        ends[dim] = min(starts[dim] + self.length(box), ends[dim])
        return Box(tuple(starts), tuple(ends))


class Sharding(NamedTuple):
    """Describes how a tensor of ``shape`` is distributed: ``splits`` are applied in order, and ranks along
    all other axes hold copies."""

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
        """Yield (rank, box) for the ranks that hold parts of the region ``wanted``, covering each element
        once. The region may reach beyond the tensor.

        If several ranks hold copies of a part, the one closest to rank ``near`` is chosen: it has the same
        coordinates as ``near`` along the mesh dimensions that do not split the tensor.
        """
        whole = Sharding(self.shape).box(0)
        found = [(near, whole)] if wanted.overlap(whole).numel else []
        for split in self.splits:
            found = [
                (split.axis.moved(rank, coordinate), split.chunk(box, coordinate))
                for rank, box in found
                for coordinate in _overlapping(split, box, wanted)
            ]
        return ((rank, box.overlap(wanted)) for rank, box in found)


def _overlapping(split: Split, box: Box, wanted: Box) -> range:
    span = box.overlap(wanted).within(box)[split.dim]
    length = split.length(box)
    return range(span.start // length, -(-span.stop // length))


def axis_of(dim: Dim) -> Axis:
    """Return the ``Axis`` of a mesh dimension that has several ranks. Raises ConfigError if those ranks are
    not evenly spaced and ascending."""
    axis = Axis(dim.ranks[1] - dim.ranks[0], len(dim.ranks))
    if axis.stride < 1 or dim.ranks != tuple(axis.moved(dim.ranks[0], at) for at in range(axis.size)):
        raise ConfigError(f"the ranks along mesh dimension {dim.name!r} are permuted: use replica_mesh()")
    return axis


def axes_of(mesh: DeviceMesh) -> dict[int, Axis]:
    """Return the ``Axis`` of each dimension of ``mesh`` that has several ranks. Raises ConfigError."""
    return {index: axis_of(dim) for index, dim in enumerate(dims_of(mesh)) if len(dim.ranks) > 1}


def shardings_of(params: dict[str, Tensor], rank: int) -> list[Sharding]:
    """Return the ``Sharding`` of each parameter. Raises ConfigError if the local shard of a parameter is not
    the box that its sharding gives for ``rank``, the calling rank."""
    meshes = {param.device_mesh for param in params.values() if isinstance(param, DTensor)}
    axes = {mesh: axes_of(mesh) for mesh in meshes}
    found = []
    for name, param in params.items():
        splits = splits_of(name, param, axes[param.device_mesh]) if isinstance(param, DTensor) else ()
        found.append(Sharding(tuple(param.shape), splits))
        if type(local(param)) is not Tensor:
            raise ConfigError(f"parameter {name} is a {type(local(param)).__name__}: use plain tensors")
        box = found[-1].box(rank)
        shard = local(param)
        if box.shape != shard.shape and (box.numel or shard.numel()):
            raise ConfigError(f"parameter {name} is not cut as by torch.chunk: use distribute_tensor")
    return found


def splits_of(name: str, param: DTensor, axes: dict[int, Axis]) -> tuple[Split, ...]:
    """Convert a DTensor's placements to splits. FSDP's strided shard comes last, because it divides the shard
    that tensor parallelism has made. Raises ConfigError."""
    splits: list[Split] = []
    placed = [(param.placements[index], axis) for index, axis in axes.items()]
    for placement, axis in sorted(placed, key=lambda pair: isinstance(pair[0], StridedShard)):
        if isinstance(placement, Shard | StridedShard):
            dim = placement.dim % param.ndim
            before = math.prod(split.axis.size for split in splits if split.dim == dim)
            if getattr(placement, "split_factor", before) == before:
                splits.append(Split(axis, dim))
                continue
        if not placement.is_replicate():
            raise ConfigError(f"parameter {name} is placed as {placement!r}: use Shard or Replicate")
    return tuple(splits)

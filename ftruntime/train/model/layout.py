"""Describes the parallel layout of one replica: which ranks get which samples and hold which parameters.

    dimension  samples along it   gradients of a parameter that is not sharded along it
    ---------  -----------------  -----------------------------------------------------
    BATCH      differ             are summed
    cp         equal, and split   are summed
    tp         equal              are equal
    pp         equal              (each stage has its own parameters)

Meshes are compared by the ranks that they contain, so a parameter may be on any slice or reshaping of the
replica's mesh (docs/train.md).
"""

import math
import weakref
from typing import NamedTuple

import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from ftruntime.protocol.errors import ConfigError

SAME_SAMPLES = ("tp", "cp", "pp")
BATCH = ("dp", "dp_replicate", "dp_shard", "fsdp", "batch", "ep", "efsdp")


class Dim(NamedTuple):
    """One dimension of a mesh as seen from this rank: the ``ranks`` along it, and this rank's
    ``coordinate``."""

    name: str
    coordinate: int
    ranks: tuple[int, ...]


_DIMS: dict[int, list[Dim]] = {}  # of each live mesh, since each start asks for those of every tensor


class ReplicaLayout:
    """Locates rank ``position`` of ``ranks`` in ``mesh``. Raises ConfigError for a mesh that does not fit.

    ``mesh`` defaults to the mesh from which the parameters' meshes were sliced, or else to one batch
    dimension. The ``counts_`` flags choose who adds a value to the replica's sum, so that it counts once.

    dims:                      the dimensions of the mesh that have more than one rank
    batch_index, batch_ranks:  this rank trains share ``batch_index`` of ``batch_ranks`` shares of the samples
    data_ranks:                how many ranks of a stage compute on different samples or tokens
    seed_offset:               a number that is equal at ranks that must draw the same random numbers
    counts_samples:            true at one rank per share of the samples
    counts_weight:             true at one rank per combination of share and cp coordinate
    counts_loss:               true at the ranks whose losses are summed to give the replica's loss. Pipeline
                               stages without a loss add 0
    """

    def __init__(self, model: nn.Module, mesh: DeviceMesh | None, position: int, ranks: int) -> None:
        self.position = position
        self.ranks = ranks
        self._mesh = _root_mesh(model) if mesh is None else mesh
        if self._mesh is None:
            self.dims = [Dim("dp", position, tuple(range(ranks)))] if ranks > 1 else []
        else:
            _check_mesh(self._mesh, ranks)
            self.dims = [d._replace(name=d.name or "dp") for d in dims_of(self._mesh) if len(d.ranks) > 1]
        self.batch_index, self.batch_ranks = _flatten([dim for dim in self.dims if dim.name in BATCH])
        self.data_ranks = self.batch_ranks * len(self.dim("cp").ranks)
        self.seed_offset, _ = _flatten([dim for dim in self.dims if dim.name != "tp"])
        self.stage, self.stages = _flatten([self.dim("pp")])
        self.counts_loss = self.dim("tp").coordinate == 0
        self.counts_weight = self.counts_loss and self.stage == 0
        self.counts_samples = self.counts_weight and self.dim("cp").coordinate == 0
        self._spanned: dict[DeviceMesh, list[Dim]] = {}

    def dim(self, name: str) -> Dim:
        """Return the dimension called ``name``. If the mesh has none, the result contains only this rank."""
        return next((dim for dim in self.dims if dim.name == name), Dim(name, 0, (self.position,)))

    def group(self, dim: Dim) -> dist.ProcessGroup | None:
        """Return the process group along ``dim``, where None stands for the default group."""
        return None if self._mesh is None or self._mesh.ndim == 1 else self._mesh.get_group(dim.name)

    def spanned(self, mesh: DeviceMesh) -> list[Dim]:
        """Return the replica's dimensions whose ranks all belong to ``mesh``."""
        if mesh not in self._spanned:
            members = set(mesh.mesh.flatten().tolist())
            self._spanned[mesh] = [dim for dim in self.dims if members.issuperset(dim.ranks)]
        return self._spanned[mesh]

    def outside(self, param: Tensor) -> list[Dim]:
        """Return the mesh dimensions along which ``param`` is replicated implicitly: all that are not part of
        its own DTensor mesh, except the pipeline dimension."""
        inside = self.spanned(param.device_mesh) if isinstance(param, DTensor) else []
        return [dim for dim in self.dims if dim.name != "pp" and dim not in inside]

    def copies(self, param: Tensor) -> float:
        """Return how many ranks of the replica hold this rank's shard of ``param``."""
        sizes = [len(dim.ranks) for dim in self.outside(param)]
        if isinstance(param, DTensor):
            sizes += [param.device_mesh.size(i) for i, p in enumerate(param.placements) if p.is_replicate()]
        return math.prod(sizes)

    def check_short_batches(self, possible: bool) -> None:
        """Raise ConfigError if short batches are ``possible`` in a pipeline, whose stages exchange fixed
        shapes."""
        if possible and self.stages > 1:
            raise ConfigError(
                "epochs= and max_damaged= make short batches, which the stages along 'pp' cannot take: leave "
                "them out, and end the job with steps(until=)"
            )


def dims_of(mesh: DeviceMesh) -> list[Dim]:
    """Return all dimensions of ``mesh`` as seen from this rank."""
    key = id(mesh)  # meshes that are seen from different ranks may be equal
    if key not in _DIMS:
        own = list(mesh.get_coordinate() or ())
        ranks = mesh.mesh
        _DIMS[key] = [
            Dim(name, own[i], tuple(ranks.movedim(i, -1)[tuple(own[:i] + own[i + 1 :])].tolist()))
            for i, name in enumerate(mesh.mesh_dim_names or [""] * mesh.ndim)
        ]
        weakref.finalize(mesh, _DIMS.pop, key)
    return list(_DIMS[key])


def _flatten(dims: list[Dim]) -> tuple[int, int]:
    """Return this rank's coordinate and the total size when ``dims`` are flattened into one dimension."""
    coordinate = 0
    size = 1
    for dim in dims:
        coordinate = coordinate * len(dim.ranks) + dim.coordinate
        size = size * len(dim.ranks)
    return coordinate, size


def _root_mesh(model: nn.Module) -> DeviceMesh | None:
    """Return the mesh from which the parameters' meshes were sliced, unless it is purely data-parallel."""
    for param in model.parameters():
        if isinstance(param, DTensor):
            root: DeviceMesh = param.device_mesh._get_root_mesh()
            if {*SAME_SAMPLES, "ep"} & set(root.mesh_dim_names or ()):
                return root
    return None


def _check_mesh(mesh: object, ranks: int) -> None:
    if not isinstance(mesh, DeviceMesh):
        raise ConfigError(f"mesh is a {type(mesh).__name__}: pass a DeviceMesh, as replica_mesh() returns")
    names = mesh.mesh_dim_names or (("dp",) if mesh.ndim == 1 else range(mesh.ndim))
    if mesh.size() != ranks:
        given = " x ".join(f"{name}={size}" for name, size in zip(names, mesh.shape, strict=True))
        raise ConfigError(f"mesh {given} is not all {ranks} ranks of the replica: pass the whole as mesh=")
    for name, size in zip(names, mesh.shape, strict=True):
        if size > 1 and name not in SAME_SAMPLES + BATCH:
            raise ConfigError(
                f"mesh dimension {name!r} has no known role: name it one of {', '.join(SAME_SAMPLES)} if its "
                f"ranks share their samples, or else one of {', '.join(BATCH)}"
            )

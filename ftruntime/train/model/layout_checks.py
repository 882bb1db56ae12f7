"""Raises ConfigError if a model's parallelism does not fit the mesh, which would give wrong gradients."""

import gc
import hashlib
import math
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from types import FunctionType
from typing import Any, NamedTuple

import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from ftruntime.protocol.errors import ConfigError
from ftruntime.system.signatures import signature_of

from .bucket_groups import WRAPPERS, Group
from .layout import SAME_SAMPLES, ReplicaLayout, dims_of
from .replica_collectives import distinct


class _Summary(NamedTuple):
    """Describes one rank's model to the other ranks. Only the first rank of a stage fills in ``names``."""

    rank: int
    problem: str
    stage: int
    shapes_digest: bytes
    names: list[str]
    spanned: list[str]


def check_model(model: nn.Module, groups: Sequence[Group], layout: ReplicaLayout) -> None:
    """Verify that the model fits the layout. All ranks call it together, and all raise the same
    ConfigError."""
    if layout.ranks > 1 and not dist.is_initialized():
        raise ConfigError(f"the replica's {layout.ranks} ranks have no process group: call replica_mesh()")
    summaries = [_summary(model, groups, layout)]
    if layout.ranks > 1:
        summaries = [held.value._replace(rank=held.first) for held in distinct(summaries[0]._replace(rank=0))]
    for problem in _replica_problems(summaries, layout):
        raise ConfigError(problem)


def _summary(model: nn.Module, groups: Sequence[Group], layout: ReplicaLayout) -> _Summary:
    named = [(WRAPPERS.sub("", name), param) for name, param in model.named_parameters()]
    reducers = {id(piece.param): group.module for group in groups for piece in group.pieces}
    problems = []
    spanned = set[str]()
    for name, param in named:
        if isinstance(param, DTensor):
            spanned.update(dim.name for dim in layout.spanned(param.device_mesh))
            found = list(_mesh_problems(param.device_mesh, layout))
            if id(param) in reducers:
                found += _gradient_problems(param, reducers[id(param)], layout)
            problems += [f"parameter {name} {problem}" for problem in found]
    shapes = repr([(name, param.shape, param.requires_grad) for name, param in named])
    first = all(dim.coordinate == 0 for dim in layout.dims if dim.name != "pp")
    names = [name for name, _ in named] if first else []
    digest = hashlib.blake2b(shapes.encode(), digest_size=8).digest()
    return _Summary(
        layout.position, problems[0] if problems else "", layout.stage, digest, names, sorted(spanned)
    )


def _mesh_problems(mesh: DeviceMesh, layout: ReplicaLayout) -> Iterator[str]:
    for dim in dims_of(mesh):
        if dim.name in SAME_SAMPLES and not set(dim.ranks) <= set(layout.dim(dim.name).ranks):
            yield f"is on a dimension {dim.name!r} that the replica's mesh lacks: pass one with it as mesh="
    if layout.dim("pp") in layout.spanned(mesh):
        yield "is spread over dimension 'pp', whose ranks hold different stages: leave 'pp' out of its mesh"
    if math.prod(len(dim.ranks) for dim in layout.spanned(mesh)) != mesh.size():
        yield (
            f"is on a mesh {mesh.mesh_dim_names or mesh.shape} that has only part of a dimension of "
            f"{[dim.name for dim in layout.dims]}: pass a mesh= of which it is a slice"
        )


def _gradient_problems(param: DTensor, reducer: Any, layout: ReplicaLayout) -> Iterator[str]:
    """Yield the reasons why the gradient of ``param`` would be summed wrongly. ``reducer`` is the
    ``Group.module`` of its bucket."""
    dims = dims_of(param.device_mesh)
    summed = set[int]()
    if reducer is not None:
        mesh = getattr(reducer, "mesh", param.device_mesh)
        summed = set(mesh.mesh.flatten().tolist())
        # The experts' ranks may include those of tp: the tokens of a sample are then split among them.
        if layout.dim("tp") in layout.spanned(mesh) and all(dim.name != "ep" for dim in dims):
            yield "is sharded by FSDP over 'tp', whose ranks have the same samples: leave 'tp' out of it"
        for dim in layout.outside(param):
            if dim.name != "tp":
                yield f"is not summed over dimension {dim.name!r}: include that in the mesh of fully_shard"
    for dim, placement in zip(dims, param.placements, strict=True):
        known = summed.issuperset(dim.ranks) or set(dim.ranks) <= set(layout.dim("tp").ranks)
        if not known and (dim.name != "ep" or placement.is_replicate()):
            yield (
                f"is {placement!r} along dimension {dim.name or '(unnamed)'!r}, whose ranks have different "
                "data: use fully_shard there, or name it 'tp' for tensor or 'ep' for expert parallelism"
            )


def _replica_problems(summaries: list[_Summary], layout: ReplicaLayout) -> Iterator[str]:
    yield from (summary.problem for summary in summaries if summary.problem)
    first: dict[int, _Summary] = {}
    for summary in summaries:
        other = first.setdefault(summary.stage, summary)
        if summary.shapes_digest != other.shapes_digest:
            yield (
                f"ranks {other.rank} and {summary.rank} have different parameters: build the same model at "
                "both, or pass a mesh= in which they differ along 'pp'"
            )
    stages = {summary.stage: summary.names for summary in summaries if summary.names}
    for name, count in Counter(name for names in stages.values() for name in names).items():
        if count > 1:
            yield (
                f"{count} stages along 'pp' have a parameter {name}, and a checkpoint would keep only one: "
                "keep the names of the whole model, for example with a ModuleDict of layers"
            )
    for dim in layout.dims:
        if dim.name in ("tp", "ep") and not any(dim.name in summary.spanned for summary in summaries):
            yield f"no parameter is a DTensor along dimension {dim.name!r}: distribute those that it splits"


def check_schedules(model: nn.Module, layout: ReplicaLayout) -> None:
    """Raises ConfigError if a pipeline schedule of ``model`` would train it wrongly.

    A model has no reference to its schedule, so this searches the heap if torch's pipelining is imported.
    """
    pipelining = sys.modules.get("torch.distributed.pipelining.schedules")
    if pipelining is None:
        return
    modules = set(model.modules())
    for schedule in [found for found in gc.get_objects() if pipelining._PipelineSchedule in _bases(found)]:
        stage = schedule._stage if hasattr(schedule, "_stage") else schedule._stages[0]
        if stage.submod not in modules or not schedule._has_backward:
            continue
        if stage.group_size != layout.stages:
            raise ConfigError(
                f"the pipeline has {stage.group_size} ranks, but dimension 'pp' has {layout.stages}: pass "
                "the replica's mesh as mesh="
            )
        if schedule.scale_grads and schedule._n_microbatches > 1:
            raise ConfigError(
                "the schedule along 'pp' divides gradients by its microbatches: make it with "
                "scale_grads=False and a loss that is a sum"
            )
        if _reduction(schedule._loss_fn) == "mean":
            raise ConfigError("the loss_fn of the schedule along 'pp' is a mean: give it reduction='sum'")


def _reduction(loss_fn: Any) -> object:
    """Return the ``reduction`` of one of torch's loss modules or functions. A script's own function is
    examined by ``pipeline_loss`` instead."""
    if isinstance(loss_fn, FunctionType | partial):
        parameters = signature_of(loss_fn).parameters
        return getattr(parameters.get("reduction"), "default", None)
    return getattr(loss_fn, "reduction", None)


def _bases(value: object) -> tuple[type, ...]:
    """Return the classes of ``value``. Unlike ``isinstance``, this runs no code of lazy proxies."""
    return type(value).__mro__

"""Determines to which sizes a script's replica can shrink, or why it cannot shrink."""

import re
from collections.abc import Iterator, Mapping
from typing import Final

from torch import nn, optim
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from ftruntime.control.shrink_rules import ShrinkRules
from ftruntime.observe import say
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.feeds.drawn import RandomBatches
from ftruntime.train.feeds.indexed import IndexedFeed
from ftruntime.train.feeds.source import SourceFeed
from ftruntime.train.membership.process_group import requested_sizes
from ftruntime.train.model.boxes import Axis, Sharding, axis_of
from ftruntime.train.model.layout import Dim, dims_of
from ftruntime.train.start_up import Script
from ftruntime.train.state.optimizers import by_parameter
from ftruntime.train.state.trainee import TorchTrainee

from .equivalence import named_parameters
from .padding import paddings_of

ELEMENTWISE: Final = (
    optim.Adadelta,
    optim.Adagrad,
    optim.Adam,
    optim.Adamax,
    optim.AdamW,
    optim.ASGD,
    optim.NAdam,
    optim.RAdam,
    optim.RMSprop,
    optim.Rprop,
    optim.SGD,
)
HEADS: Final = re.compile(r"(\w+_)?n?heads|n_?(kv_)?head")


def obstacles(script: Script, trainee: TorchTrainee, config: JobConfig) -> Iterator[str]:
    """Yield the reasons why this script cannot run on any smaller mesh."""
    for dim in script.layout.dims:
        if dim.name in ("pp", "cp", "ep"):
            yield f"the mesh has a dimension {dim.name!r}: only data and tensor parallelism can shrink"
    for one in script.optimizers.given:
        if type(one) not in ELEMENTWISE:
            yield f"{type(one).__name__} may not update each element by itself: use one like torch's AdamW"
        elif not by_parameter(one):
            yield f"{type(one).__name__} has step hooks, which would see other shards: remove them"
    if type(script.feed) not in (IndexedFeed, RandomBatches, SourceFeed):
        yield "iterable data is split among a fixed number of ranks: use a map-style dataset"
    if trainee.losses is not None:
        yield "losses= keeps gradients in further buckets: add the losses up instead"
    if trainee.scaler is not None:
        yield "scaler= is given, and other layouts overflow at other scales: use bfloat16"
    if script.ramp is not None:
        yield "the batch ramps up: give accumulation= one number"
    if script.given.offload:
        yield "offload is True: leave it out"
    if config.recompute_every:
        yield f"recompute_every is {config.recompute_every}, but other layouts round otherwise: set it to 0"
    if config.ftar.sums not in ("ring", "ftar"):
        yield f"the all-reduce {config.ftar.sums!r} may block when it runs twice on one GPU: use ftar"
    for part in [*script.buffers.parts(), *(part for one in trainee.content.objects for part in one.parts)]:
        if isinstance(part.tensor, DTensor):
            yield f"{part.name} is a DTensor: only parameters and the optimizer's state may be"


def shrinking_dim(script: Script) -> Dim:
    """Return the mesh dimension that gets smaller when the script runs on fewer ranks. Raises ConfigError if
    there is none."""
    mesh = script.given.mesh or _mesh_of(script.model)
    dims = script.layout.dims if mesh is None else [dim for dim in dims_of(mesh) if len(dim.ranks) > 1]
    if not dims:
        raise ConfigError("a replica has only one rank")
    sizes = requested_sizes.get(tuple(mesh.mesh_dim_names or ())) if mesh is not None else None
    if not sizes:  # the script made the mesh itself
        return min(dims, key=lambda dim: dim.name == "tp")
    for dim in dims:
        if sizes[dim.name] == -1:
            return dim
    given = ", ".join(f"{name}={size}" for name, size in sizes.items())
    raise ConfigError(f"replica_mesh({given}) does not fit fewer ranks: write {dims[0].name}=-1")


def _mesh_of(model: nn.Module) -> DeviceMesh | None:
    return next((p.device_mesh._get_root_mesh() for p in model.parameters() if isinstance(p, DTensor)), None)


def rules_of(script: Script, config: JobConfig, dim: Dim, shardings: Mapping[str, Sharding]) -> ShrinkRules:
    """Return the rules by which a replica may shrink along the mesh dimension ``dim``.

    They list the sizes that ``dim`` may have, and the groups of ranks that are dropped together if one of
    them loses its GPU. At least half of the ranks stay, so that no process holds the state of more than two.
    Raises ConfigError if no smaller size fits the model.
    """
    axis = axis_of(dim)
    along_tp = dim.name == "tp"
    if along_tp and not script.given.warm_up:
        raise ConfigError("warm_up is False, so gradients cannot be checked on a smaller 'tp': leave it out")
    if not along_tp and isinstance(script.feed, SourceFeed) and config.batch == "constant":
        raise ConfigError(
            'a source cannot deal a constant batch to fewer ranks: give batch="elastic", or a DataLoader'
        )
    counts = list(range(-(-axis.size // 2), axis.size))
    is_one_group = along_tp and axis.size == script.layout.ranks
    padded = _counts_with_padding(script, shardings, axis, counts) if is_one_group else []
    for what, number in [
        *(_head_counts(script.model) if along_tp else ()),
        *_sizes_to_divide(shardings, axis, along_tp),
    ]:
        if not (fitting := [count for count in counts if number % count == 0]) and not padded:
            raise ConfigError(
                f"{what} is {number}, which does not divide among fewer ranks along {dim.name or 'dp'!r}: "
                f"make it a multiple of {counts[-1]}"
            )
        counts = fitting
    groups: list[list[int]] = [[] for _ in range(axis.size)]
    for position in range(script.layout.ranks):
        groups[axis.coordinate(position)].append(position)
    return ShrinkRules(tuple(map(tuple, groups)), (*counts, axis.size), padded=tuple(padded))


def _counts_with_padding(
    script: Script, shardings: Mapping[str, Sharding], axis: Axis, counts: list[int]
) -> list[int]:
    """Return those of ``counts`` that divide all the sizes that ``Padded`` does not cover."""
    if not (paddings := paddings_of(script.model)):
        return []
    params = named_parameters(script.model)
    fixed = {name: sharding for name, sharding in shardings.items() if params[name] not in paddings}
    sizes = list(_sizes_to_divide(fixed, axis, along_tp=True))
    if not any(padding.heads for padding in paddings.values()):
        sizes += _head_counts(script.model)
    misfit = next((f"{what} is {number}" for what, number in sizes if number % counts[-1]), "")
    if misfit and script.layout.position == 0:
        say(f"replicas cannot shrink to {counts[-1]} ranks: {misfit}, and Padded does not cover it")
    return [count for count in counts if not any(number % count for _, number in sizes)]


def _head_counts(model: nn.Module) -> Iterator[tuple[str, int]]:
    """Yield the model's numbers of attention heads, found by their usual attribute names. The comparison of
    gradients in the warm-up catches those that this misses."""
    yield from (("heads= of Padded", each.heads) for each in paddings_of(model).values() if each.heads)
    for module in model.modules():
        for holder in (module, getattr(module, "config", None)):
            for name, value in getattr(holder, "__dict__", {}).items():
                if type(value) is int and HEADS.fullmatch(name):
                    yield f"{type(holder).__name__}.{name}", value


def _sizes_to_divide(
    shardings: Mapping[str, Sharding], axis: Axis, along_tp: bool
) -> Iterator[tuple[str, int]]:
    """Yield the tensor sizes that must divide evenly among the ranks along ``axis``. Only FSDP pads uneven
    shards, and only in the first dimension."""
    for name, sharding in shardings.items():
        for at, split in enumerate(sharding.splits):
            if split.axis == axis and (along_tp or split.dim):
                before = Sharding(sharding.shape, sharding.splits[:at]).box(0)
                yield f"dimension {split.dim} of {name}", before.shape[split.dim]

"""Checks that a script trains the same model in the same way on fewer ranks."""

import hashlib
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor, nn

from ftruntime.data.order import random_bits
from ftruntime.driver.compute_memory import ComputeMemory
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.membership.failure_report import LayoutError
from ftruntime.train.model.boxes import Sharding
from ftruntime.train.model.bucket_groups import WRAPPERS, Group, local
from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.start_up import Script
from ftruntime.train.state.trainee import TorchTrainee

from .padding import Padding
from .whole_layout import DIGEST_BYTES

PROBED_ELEMENTS: Final = 32  # sampled from each gradient matrix
TOLERANCE: Final = 0.2  # relative: above the rounding of bfloat16, below the effect of a changed head size
FLOAT32_TOLERANCE: Final = 0.01  # of a padded model without 16-bit types: above the rounding of TF32
NEGLIGIBLE: Final = 1e-6  # share of the largest gradient below which errors are ignored


def named_parameters(model: nn.Module) -> dict[str, Tensor]:
    return {WRAPPERS.sub("", name): param for name, param in model.named_parameters()}


def described(params: Mapping[str, Tensor], paddings: Mapping[Tensor, Padding] = {}) -> dict[str, str]:
    shapes = {param: list(param.shape) for param in params.values()}
    for param, padding in paddings.items():
        shapes[param][padding.dim] = padding.size
    return {
        f"parameter {name}": f"no. {at}, {p.dtype} {shapes[p]}{', frozen' * (not p.requires_grad)}"
        for at, (name, p) in enumerate(params.items())
    }


def constants(script: Script, trainee: TorchTrainee, data: str, first: int, until: int) -> dict[str, str]:
    """Return the settings and schedule values that determine the updates from step ``first`` on, as text
    under readable names. They must not depend on the number of ranks. ``data`` is the digest of the data."""
    found = {"until": str(until), "max_norm": repr(script.given.max_norm), "the digest of the data": data}
    found |= {name: repr(value) for name, value in script.settings.items()}
    found["accumulation"] = repr(script.accumulation)
    schedules = [script.hooks.lr, *(f for one in trainee.schedulers for f in getattr(one, "lr_lambdas", ()))]
    for step in (first, (first + until) // 2 if until else first + 1):
        found[f"the schedule at step {step}"] = repr([rate(step) for rate in schedules if rate is not None])
    return found


def check_equal(whole: Mapping[str, object], shrunk: Mapping[str, object]) -> None:
    """Raise LayoutError if a value differs between a full-size replica and this one, which has lost GPUs."""
    for what in {**whole, **shrunk}:
        if whole.get(what) != shrunk.get(what):
            raise LayoutError(
                f"{what} is {shrunk.get(what, 'missing')} in a shrunk replica and "
                f"{whole.get(what, 'missing')} in a whole one: do not derive it from the number of ranks; "
                "if you have changed it, a whole replica must start first"
            )


def digest_of(place: ComputeMemory, views: Iterable[Any]) -> bytes:
    digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
    for view in views:
        digest.update(place.fetch(view).data)
    return digest.digest()


def gradient_shards(
    groups: Sequence[Group], blocks: Sequence[Any], place: ComputeMemory
) -> dict[Tensor, Tensor]:
    """Return each parameter's local gradient, as a view into its bucket in ``blocks``."""
    return {
        param: place.tensor(block).view(torch.float32)[start : start + numel].view(local(param).shape)
        for group, block in zip(groups, blocks, strict=False)
        for param, start, numel in group.pieces
    }


def probed(
    shards: Sequence[Tensor | None],
    shardings: Sequence[Sharding],
    layout: ReplicaLayout,
    unpadded: Sequence[Sharding] = (),
) -> list[list[float]]:
    """Sample elements of each gradient, at indices that are the same in every layout. All ranks must call it.

    Vectors are left out, because the gradient of a bias before a softmax or a normalisation consists only of
    rounding errors.
    """
    values = next(shard for shard in shards if shard is not None).new_zeros(len(shards), PROBED_ELEMENTS)
    for number, (shard, sharding) in enumerate(zip(shards, shardings, strict=True)):
        if shard is None or shard.ndim < 2 or not shard.numel():
            continue
        starts = sharding.box(layout.position).starts
        shape = (unpadded or shardings)[number].shape
        for at in range(PROBED_ELEMENTS):
            index = tuple(random_bits(at, d) % size - starts[d] for d, size in enumerate(shape))
            if all(0 <= i < size for i, size in zip(index, shard.shape, strict=True)):
                values[number, at] = shard[index] / sharding.copies(layout.ranks)
    if layout.ranks > 1:
        dist.all_reduce(values)
    return values.tolist()


def typical_sizes(shards: Sequence[Tensor | None], layout: ReplicaLayout) -> list[float]:
    """Return the root mean square of the nonzero elements of each gradient. All ranks must call it."""
    sums = next(shard for shard in shards if shard is not None).new_zeros(2, len(shards))
    for number, shard in enumerate(shards):
        if shard is not None:
            sums[0, number], sums[1, number] = torch.linalg.vector_norm(shard) ** 2, shard.count_nonzero()
    if layout.ranks > 1:
        dist.all_reduce(sums)
    return (sums[0] / sums[1]).sqrt().nan_to_num(0, 0).tolist()


def check_gradients(
    names: Iterable[str],
    whole: list[list[float]],
    shrunk: list[list[float]],
    typical: list[float],
    tolerance: float = TOLERANCE,
) -> None:
    """Raise ConfigError if sampled gradient elements differ too much between a replica with all its GPUs
    (``whole``) and one with fewer (``shrunk``). ``typical`` has each gradient's typical element size.

    The error is taken relative to at least that size, because the sample of a sparse gradient, such as an
    embedding's, may contain only one tiny element that is mostly rounding error.
    """
    floor = NEGLIGIBLE * max(math.hypot(*row) for row in whole + shrunk)
    for name, expected, found, element in zip(names, whole, shrunk, typical, strict=True):
        error = math.dist(expected, found)
        size = max(math.hypot(*expected), element, floor)
        if not error <= tolerance * size:
            raise ConfigError(
                f"the gradient of {name} differs by {error / (size or 1):.0%} with fewer ranks along 'tp': "
                "keep the size of a head fixed, and use no fused projection or dropout on split activations"
            )

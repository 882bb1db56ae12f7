"""Lets a script train several losses, each with its own denominator and its own set of parameters.

A denominator is known only when the replicas have summed their weights, so gradients of different losses must
stay apart until then. Losses without a common parameter share the model's buckets. A loss that overlaps with
an earlier one gets a further *set* of buckets, which costs the memory and the traffic of another gradient.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, TypeAlias

import torch
from torch import Tensor, nn

from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.bucket_groups import Group

TrainedBy: TypeAlias = nn.Module | Iterable[nn.Parameter]


class Loss(NamedTuple):
    """Describes a named loss: the parameters that it trains, and the index of its first gradient bucket."""

    params: frozenset[Tensor]
    first_bucket: int


class NamedLosses:
    """Assigns gradient buckets to each named loss in ``declared``. Raises ConfigError.

    Losses that share a parameter need extra copies of the buckets ``groups``, with sizes ``bucket_bytes``.
    """

    def __init__(self, declared: Mapping[str, TrainedBy], groups: Sequence[Group]) -> None:
        self._groups = groups
        trained = {piece.param for group in groups for piece in group.pieces}
        sets: list[set[Tensor]] = []
        self.by_name: dict[str, Loss] = {}
        for name, given in declared.items():
            params = _parameters(name, given)
            if not params or not params <= trained:
                raise ConfigError(
                    f"losses[{name!r}] has no trained parameters, or some that are not in the model: give a "
                    "part of the model, after fully_shard"
                )
            number = next((at for at, taken in enumerate(sets) if taken.isdisjoint(params)), len(sets))
            if number == len(sets):
                sets.append(set())
            sets[number] |= params
            self.by_name[name] = Loss(params, number * len(groups))
        if untrained := trained.difference(*sets):
            raise ConfigError(f"{len(untrained)} parameters belong to none of losses=: add or freeze them")
        self.bucket_bytes = [4 * group.elements for group in groups] * (len(sets) - 1)

    def combine(self, sums: Sequence[Tensor], weights: Mapping[str, float]) -> list[Tensor]:
        """Divide each loss's gradients in ``sums`` by its weight, and add them into one set of buckets."""
        combined = [sums[0].new_zeros(group.elements, dtype=torch.float32) for group in self._groups]
        for name, loss in self.by_name.items():
            for bucket, group in enumerate(self._groups if weights[name] else ()):
                flat = sums[loss.first_bucket + bucket].view(torch.float32)
                for param, start, numel in group.pieces:
                    if param in loss.params:
                        combined[bucket][start : start + numel] += flat[start : start + numel] / weights[name]
        return [bucket.view(torch.uint8) for bucket in combined]

    def trained(self, weights: Mapping[str, float]) -> set[Tensor]:
        """Return the parameters that are trained by a loss whose entry in ``weights`` is not zero."""
        return {param for name, loss in self.by_name.items() if weights[name] for param in loss.params}


def _parameters(name: str, given: TrainedBy) -> frozenset[Tensor]:
    if isinstance(given, Tensor) or not isinstance(given, nn.Module | Iterable):
        raise ConfigError(
            f"losses[{name!r}] is a {type(given).__name__}: give a module or a list of parameters"
        )
    params = given.parameters() if isinstance(given, nn.Module) else given
    return frozenset(param for param in params if getattr(param, "requires_grad", True))

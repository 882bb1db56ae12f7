"""Wraps a framework's local parameter shards in an ``nn.Module``, and describes how its ranks split the data.

The runtime does not know how the shards of different ranks fit together. Their names therefore begin with the
rank, so that a checkpoint keeps all of them, and loads only into a replica of the same layout.
"""

import math
import os
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from ftruntime.protocol.errors import ConfigError

from .bucket_groups import TYPES, Group, plain_groups
from .layout import ReplicaLayout
from .replica_collectives import gathered


class Shards(nn.Module):
    """Holds the ``trained`` tensors, and the buffers and frozen parameters of ``model``. Raises ConfigError.

    ``duplicates`` names the trained tensors that another rank counts in the norm of the gradient.
    ``submit_order`` has their names in the order of the buckets, which by default begin with the last.
    """

    def __init__(
        self,
        trained: Mapping[str, Tensor],
        duplicates: Collection[str],
        model: nn.Module | None,
        submit_order: Sequence[str] = (),
    ) -> None:
        super().__init__()
        _check(trained, duplicates)
        if submit_order and sorted(submit_order) != sorted(trained):
            raise ConfigError(f"submit_order must name each of the {len(trained)} shards once")
        self.submit_order = submit_order
        self.trained: dict[str, Any] = dict(trained)
        self.duplicates = {trained[name] for name in duplicates}
        model = model or nn.Module()
        self.script_modules = list(model.modules())  # no submodules, whose parameters would be state
        frozen = {f"frozen.{name}": p for name, p in model.named_parameters() if not p.requires_grad}
        rank = os.environ.get("RANK", "0")
        self._parameters |= {f"rank{rank}.{name}": tensor for name, tensor in (self.trained | frozen).items()}
        for name, module in model.named_modules(prefix="model"):
            if module._buffers:
                self._modules[name] = _with_buffers_of(module)

    def groups(self) -> list[Group]:
        if not self.submit_order:
            return plain_groups(list(self.trained.values()))
        first, *rest = plain_groups([self.trained[name] for name in reversed(self.submit_order)])
        # Replicas compare the buckets' sizes. The padding keeps one without this order from joining (!).
        return [first._replace(elements=first.elements + 1), *rest]


def stored_groups(model: nn.Module, groups: list[Group]) -> list[Group]:
    """Return the buckets by which the state is ordered and the layout is named: ``groups``, but without any
    ``submit_order``, so that checkpoints do not depend on it. All ranks of the replica must call it."""
    if isinstance(model, Shards) and model.submit_order:
        return plain_groups(list(model.trained.values()))
    return groups


class ShardLayout(ReplicaLayout):
    """The layout of a ``Job``, in which each rank's ``data_rank`` says which share of the samples it reads.

    All ranks construct it together. Raises ConfigError.
    """

    def __init__(self, shards: Shards, data_rank: int | None, position: int, ranks: int) -> None:
        super().__init__(shards, None, position, ranks)
        self._duplicates = shards.duplicates
        self.batch_index = self.seed_offset = position if data_rank is None else data_rank
        shares = gathered(self.batch_index)
        self.batch_ranks = self.data_ranks = len(set(shares))
        if set(shares) != set(range(self.batch_ranks)):
            raise ConfigError(
                f"the ranks give data_rank={sorted(set(shares))}: number the shares of one replica from 0"
            )
        self.counts_samples = shares.index(self.batch_index) == position

    def copies(self, param: Tensor) -> float:
        return math.inf if param in self._duplicates else 1


def _with_buffers_of(module: nn.Module) -> nn.Module:
    """Return an empty module that shares the buffer dict of ``module``, and so sees replaced buffers too."""
    twin = nn.Module()
    twin._buffers = module._buffers
    twin._non_persistent_buffers_set = module._non_persistent_buffers_set
    return twin


def _check(trained: Mapping[str, Tensor], duplicates: Collection[str]) -> None:
    if not isinstance(trained, Mapping) or not trained:
        given = "empty" if isinstance(trained, Mapping) else f"a {type(trained).__name__}"
        raise ConfigError(f"shards is {given}: give a dict of this rank's trained tensors by name")
    first: dict[Tensor, str] = {}
    for name, shard in trained.items():
        if not isinstance(shard, Tensor) or isinstance(shard, DTensor):
            raise ConfigError(f"shard {name} is no plain tensor: give this rank's local one")
        if shard.dtype not in TYPES:
            raise ConfigError(f"shard {name} is {shard.dtype}: give float32 or bfloat16 master weights")
        if first.setdefault(shard, name) != name:
            raise ConfigError(f"shards {first[shard]} and {name} are one tensor: give it once")
    for name in sorted(set(duplicates) - trained.keys()):
        raise ConfigError(f"duplicates has {name!r}, which is no shard: give names of shards")

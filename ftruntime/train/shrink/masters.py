"""Keeps *master shards*: parameter copies in the original sharding, for a replica that has lost GPUs.

Each process holds the shards of its own position and of any lost one that it takes over. The optimizer
updates these instead of the model's parameters. It runs the same kernels on the same shapes as in a full-size
replica, so results are bitwise equal, and a position's state can be copied without a collective.
"""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ftruntime.train.model.bucket_groups import Group, Piece, local
from ftruntime.train.state.trainee import TorchTrainee

from .whole_layout import WholeLayout


class Slot(NamedTuple):
    """Identifies a parameter shard by the parameter's index (``number``) and the rank's ``position``."""

    number: int
    position: int


class Masters(nn.Module):
    """Holds the parameter shards that ``positions`` had before the replica lost GPUs (master shards). The
    optimizer updates these instead of ``model``. Each parameter name occurs once for each position.

    originals:  the model's parameters
    shards:     the master shards, by position and parameter number
    buckets:    the gradient buckets, by position
    """

    def __init__(self, model: nn.Module, whole: WholeLayout, positions: Sequence[int]) -> None:
        super().__init__()
        self.whole = whole
        self.positions = positions
        self.originals = list(model.parameters())
        self.number_of: dict[Tensor, int] = {param: at for at, param in enumerate(self.originals)}
        self._named = model.named_parameters
        self._state_dict = model.state_dict
        self.shards = {position: self._allocate(position) for position in positions}
        self.buckets = {position: list(self._buckets(position)) for position in positions}
        self.slots: dict[Tensor, Slot] = {
            shard: Slot(number, position)
            for position in positions
            for number, shard in enumerate(self.shards[position])
        }

    def _allocate(self, position: int) -> list[nn.Parameter]:
        return [
            nn.Parameter(local(param).new_zeros(sharding.box(position).shape), param.requires_grad)
            for param, sharding in zip(self.originals, self.whole.shardings, strict=True)
        ]

    def _buckets(self, position: int) -> Iterator[Group]:
        kind = self.whole.at(position)
        shards = self.shards[position]
        for size, pieces in zip(kind.config.ftar.buckets, kind.buckets, strict=False):
            yield Group(
                size // 4, tuple(Piece(shards[n], start, shards[n].numel()) for n, start in pieces), None
            )

    def groups(self) -> list[Group]:
        return [group for position in self.positions for group in self.buckets[position]]

    def named_parameters(self, *args: Any, **kwargs: Any) -> Iterator[tuple[str, nn.Parameter]]:
        for position in self.positions:
            for name, param in self._named(*args, **kwargs):
                yield name, self.shards[position][self.number_of[param]]

    def state_dict(self, *args: Any, **kwargs: Any) -> Any:
        """Return the model's state_dict. Checkpoints take from it the entries that are not part of the
        training state."""
        return self._state_dict(*args, **kwargs)

    def copies(self, param: Tensor) -> int:
        """Return how many ranks hold the shard ``param`` when the replica has all of its GPUs."""
        return self.whole.shardings[self.slots[param].number].copies(self.whole.ranks)

    def of(self, param: Tensor) -> list[nn.Parameter]:
        """Return the optimizer's shards of the model's ``param``, one for each position this process runs."""
        return [self.shards[position][self.number_of[param]] for position in self.positions]

    def give_to(self, optimizer: torch.optim.Optimizer) -> None:
        """Make ``optimizer`` update this module's shards instead of the model's parameters. Existing
        optimizer state keeps its keys and counters; its other tensors become zeros."""
        for group in optimizer.param_groups:
            group["params"] = [
                s for p in group["params"] for s in (self.of(p) if p in self.number_of else [p])
            ]
        for param in self.originals:
            if state := optimizer.state.pop(param, None):
                for shard in self.of(param):
                    optimizer.state[shard] = {key: state_like(value, shard) for key, value in state.items()}


def is_sharded(value: object) -> bool:
    """Return whether a value in an elementwise optimizer's state has the shape of its parameter. All values
    except counters do."""
    return isinstance(value, Tensor) and value.ndim > 0


def state_like(value: Any, param: Tensor) -> Any:
    """Convert the optimizer state entry ``value`` for use with ``param``. A counter is copied, and any other
    tensor is replaced by zeros of the shape of ``param``."""
    if is_sharded(value):
        return torch.zeros_like(param, dtype=value.dtype)
    return local(value).clone() if isinstance(value, Tensor) else value


def parameters_of_views(trainee: TorchTrainee) -> list[Tensor | None]:
    """Return, for each view in ``trainee.state()``, the parameter that it belongs to, or None."""
    pairs = zip(trainee.tensors, trainee.content.owners, strict=True)
    return [*(param for tensor, param in pairs if tensor.numel()), None]


def unsharded_views(trainee: TorchTrainee) -> list[Any]:
    """Return the memory of the state that belongs to no parameter: buffers, ``state=`` objects and non-tensor
    values. A process has one copy of these, however many positions it runs."""
    return [
        view for view, of in zip(trainee.state(), parameters_of_views(trainee), strict=True) if of is None
    ]

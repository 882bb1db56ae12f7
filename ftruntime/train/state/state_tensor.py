"""Describes one tensor of a rank's state, with its names in messages and in checkpoints."""

from typing import Final, NamedTuple

from torch import Tensor
from torch.distributed.tensor import DTensor

PER_RANK: Final = "rank"  # first key of what each rank stores for itself; a checkpoint adds the position
NOT_PERSISTENT: Final = "buffers"  # key of buffers that are in no state_dict


class Part(NamedTuple):
    """One tensor of the state. Messages call it ``name``; ``path`` has its keys in a checkpoint."""

    name: str
    path: tuple[str, ...]
    tensor: Tensor


def placed_like(shard: Tensor, like: Tensor) -> Tensor:
    """Wrap ``shard``, without a copy, as this rank's part of a tensor that is distributed like ``like``."""
    if not isinstance(like, DTensor):
        return shard
    return DTensor.from_local(
        shard, like.device_mesh, like.placements, run_check=False, shape=like.shape, stride=like.stride()
    )

"""Moves gradients out of the memory in which a backward pass has returned them.

Autograd keeps a parameter's first gradient without a copy. If that is the output of a CUDA graph, then the
next replay of any graph of the same memory pool may overwrite it, as in the next microbatch or an evaluation.
A tensor does not show whose memory it has, so all gradients are moved, on any device.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor


def move_to_own_memory(gradients: Iterable[Tensor | None]) -> None:
    """Give ``gradients`` new memory with the same values. They keep their identities and their versions."""
    by_type: dict[torch.dtype, list[Tensor]] = {}
    for gradient in gradients:
        shard = gradient._local_tensor if isinstance(gradient, DTensor) else gradient
        if type(shard) is Tensor and shard.layout == torch.strided:  # a graph returns no sparse tensor
            by_type.setdefault(shard.dtype, []).append(shard)
    for shards in by_type.values():
        for shard, copy in zip(shards, torch._foreach_mul(shards, 1), strict=True):  # one launch for all
            shard.data = copy

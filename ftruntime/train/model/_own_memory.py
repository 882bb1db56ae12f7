"""Moves gradients out of memory that is not theirs alone.

Autograd keeps a parameter's first gradient without a copy. If that is the output of a CUDA graph, then the
next replay of any graph of the same memory pool may overwrite it, as in the next microbatch or an evaluation.

Whoever writes to a gradient again must hold its storage, or have lent it foreign memory. That shows on any
device. To move all gradients would be simpler, but fragments the memory of jobs that have no graph.
"""

from collections.abc import Callable, Iterable

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from ftruntime.train.torch_internals import has_graph_trees


def is_borrowed(gradient: Tensor | None) -> bool:
    """Return whether something else may write to the memory of ``gradient``."""
    shard = _shard_of(gradient)
    if type(shard) is not Tensor:
        return False
    if shard.layout != torch.strided:
        return shard.is_sparse  # embeddings that are added share one tensor of values
    storage = shard.untyped_storage()
    has_other_holders = torch._C._storage_Use_Count(storage._cdata) > 2  # than ``shard`` and ``storage``
    # The graphs of torch.compile hold their outputs only weakly, and still take their memory back.
    return has_other_holders or not storage.resizable() or has_graph_trees()


def move_to_own_memory(
    gradients: Iterable[Tensor | None], before_free: Callable[[], None] = lambda: None
) -> None:
    """Give borrowed ``gradients`` new memory. They keep their values, identities and versions.
    ``before_free`` is called when copies are queued, and their sources not yet freed."""
    by_type: dict[torch.dtype, list[Tensor]] = {}
    for shard in map(_shard_of, gradients):
        assert shard is not None
        if shard.is_sparse:
            copy = shard.clone()
            before_free()
            shard.data = copy
        else:
            by_type.setdefault(shard.dtype, []).append(shard)
    for shards in by_type.values():
        copies = torch._foreach_mul(shards, 1)  # one launch for all
        before_free()
        for shard, copy in zip(shards, copies, strict=True):
            shard.data = copy


def _shard_of(gradient: Tensor | None) -> Tensor | None:
    return gradient._local_tensor if isinstance(gradient, DTensor) else gradient

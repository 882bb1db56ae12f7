"""Finds a loss that is meant to span all data-parallel ranks, although its collectives span one replica."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import torch.distributed as dist
from torch import Tensor, nn

from ftruntime.train._torch_patches import before_gather
from ftruntime.train.model.layout import BATCH, ReplicaLayout

from .step import Step

OF_THE_MODEL: Final = ("mesh_tp", "mesh_cp", "mesh_ep")  # how a DeviceMesh describes such groups
REMEDY: Final = "give the Trainer within_replica=True if that is meant, or launch with --replicas 1"


@contextmanager
def scope_checked(
    step: Step, model: nn.Module, layout: ReplicaLayout, report: Callable[[str], object]
) -> Iterator[None]:
    """Wrap the body of ``step``, and ``report`` gathered features and SyncBatchNorm."""
    data_dims = [dim for dim in layout.dims if dim.name in BATCH and dim.name != "ep"]
    shapes = []

    def note(tensor: Tensor, group: dist.ProcessGroup) -> None:
        # FSDP gathers flat buffers. Metrics are numbers, or are gathered when the loss is through.
        if tensor.ndim < 2 or not tensor.is_floating_point() or step._taken == step._reported:
            return
        ranks = set(dist.get_process_group_ranks(group))
        is_of_data = any(len(ranks.intersection(dim.ranks)) > 1 for dim in data_dims)
        if (is_of_data if data_dims else len(ranks) == 1) and group.group_desc not in OF_THE_MODEL:
            shapes.append(list(tensor.shape))

    with before_gather(note):
        yield
    if shapes:
        report(f"the loop gathers features of shape {shapes[0]}, and gets only its own replica's: {REMEDY}")
    for name, module in model.named_modules():
        if isinstance(module, nn.SyncBatchNorm) and module.training:
            report(f"the SyncBatchNorm {name!r} takes its statistics from only one replica: {REMEDY}")
            return

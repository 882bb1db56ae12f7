"""Finds out whether a backward pass exchanges gradients between ranks, as SyncBatchNorm's does.

Such gradients need one loss scale at all ranks (``loss_scale``). So the first step that has had an exchange
with per-rank scales is computed again, and the process then keeps a common scale. Usually it is the warm-up.

Torch counts the collectives of each process group, but NCCL's count leaves out point-to-point messages.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch.distributed as dist

from ftruntime.observe import inform
from ftruntime.observe.activity import CHECKPOINT_GROUP
from ftruntime.train._torch_patches import before_send
from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.model.replica_collectives import largest


class PassCollectives:
    """Watches all process groups but that of the checkpoints, which another thread uses at any time.

    is_found:  whether a pass of this rank has had a collective; after ``agree``, whether any rank's has
    """

    def __init__(self, layout: ReplicaLayout) -> None:
        self._alike = set(layout.dim("tp").ranks)  # these ranks have the same weights
        self._ignored = 0
        self.is_found = False

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Wrap a backward pass."""
        before = self._count()
        with before_send({group.__class__ for group in self._groups()}, self._note_send):
            yield
        self.is_found |= before is None or self._count() != before

    def agree(self) -> bool:
        """Return whether any rank has found a collective. All ranks must call it."""
        self.is_found = bool(largest(int(self.is_found)))
        if self.is_found and not dist.get_rank():
            inform(
                "the ranks wait for each other in every microbatch, because the backward pass communicates"
            )
        return self.is_found

    def _note_send(self, group: Any) -> None:
        self.is_found = self.is_found or group in self._groups()

    def _groups(self) -> list[Any]:
        return [
            group
            for group, ranks in list(dist.distributed_c10d._world.pg_group_ranks.items())
            if isinstance(group, dist.ProcessGroup)
            and not self._alike.issuperset(ranks)
            and group.group_desc != CHECKPOINT_GROUP
        ]

    def _count(self) -> int | None:
        """Return the number of the script's collectives so far, or None if a back end does not count."""
        try:
            total: int = sum(group._get_sequence_number_for_group() for group in self._groups())
        except RuntimeError:
            return None
        return total - self._ignored

    @contextmanager
    def ignoring(self) -> Iterator[None]:
        """Wrap the runtime's own collectives within a backward pass."""
        before = self._count() or 0
        yield
        self._ignored += (self._count() or 0) - before

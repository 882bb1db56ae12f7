"""Finds out whether a backward pass exchanges gradients between ranks, as SyncBatchNorm's does.

Such gradients need one loss scale at all ranks (``loss_scale``). So the first step that has had an exchange
with per-rank scales is computed again, and the process then keeps a common scale. Usually it is the warm-up.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch.distributed as dist

from ftruntime.observe import inform
from ftruntime.train._torch_patches import before_send
from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.model.replica_collectives import collectives_so_far, largest, script_groups


class PassCollectives:
    """Watches the script's process groups.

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
        return script_groups(self._alike)

    def _count(self) -> int | None:
        total = collectives_so_far(self._groups())
        return None if total is None else total - self._ignored

    @contextmanager
    def ignoring(self) -> Iterator[None]:
        """Wrap the runtime's own collectives within a backward pass."""
        before = self._count() or 0
        yield
        self._ignored += (self._count() or 0) - before

"""Finds out whether a script's backward passes exchange gradients between ranks, as SyncBatchNorm's do.

Such ranks need one unit (``loss_scale``), because each multiplies a part of the others' gradients by its own.
They wait for each other in every pass anyway. Torch counts the collectives of each process group.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch.distributed as dist

from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.model.replica_collectives import largest


class PassCollectives:
    """Watches the process groups that exist now. The runtime makes its own later, and uses them at any time.

    are_known:  whether a pass of any rank has had a collective, as of the last call of ``agree``
    """

    def __init__(self, layout: ReplicaLayout) -> None:
        alike = set(layout.dim("tp").ranks)  # these have the same weights
        groups = dist.distributed_c10d._world.pg_group_ranks.items()
        self._names = {
            group.group_name
            for group, ranks in groups
            if isinstance(group, dist.ProcessGroup) and not alike.issuperset(ranks)
        }
        self.are_known = self._is_seen = False
        self._before_forward = 0

    def _count(self) -> int:
        groups: dict[Any, Any] = dict(dist.distributed_c10d._world.pg_names)
        try:
            return sum(g._get_sequence_number_for_group() for g, n in groups.items() if n in self._names)
        except RuntimeError:  # a back end that does not count
            self._is_seen = True
            return 0

    def begin_microbatch(self) -> None:
        self._before_forward = self._count()

    def are_likely(self) -> bool:
        """Return whether the forward pass has had a collective. All ranks must call it."""
        return bool(largest(int(self._count() != self._before_forward or self._is_seen)))

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Wrap a backward pass in which the runtime has no collective of its own."""
        before = self._count()
        yield
        self._is_seen |= self._count() != before

    def agree(self) -> None:
        """Update ``are_known``. All ranks must call it."""
        self.are_known = bool(largest(int(self._is_seen)))

"""Counts collectives, to show whether a backward pass exchanges gradients, as SyncBatchNorm's does.

Torch counts those of each process group, but NCCL's count leaves out point-to-point messages.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, Final

import torch.distributed as dist

from ftruntime.observe.activity import CHECKPOINT_GROUP
from ftruntime.train.model.layout import ReplicaLayout

_SENDS: Final = Counter[int]()  # by the ``id`` of the process group


@cache
def _count_sends(group_class: Any) -> None:
    """Wrap the method in which ``send``, ``isend`` and ``batch_isend_irecv`` all end."""
    original = group_class.send

    def send(self: Any, *args: Any, **kwargs: Any) -> Any:
        _SENDS[id(self)] += 1
        return original(self, *args, **kwargs)

    group_class.send = send


class PassCollectives:
    """Watches all process groups but that of the checkpoints, which another thread uses at any time."""

    def __init__(self, layout: ReplicaLayout) -> None:
        self._alike = set(layout.dim("tp").ranks)  # these ranks have the same weights
        self._ignored = 0

    def count(self) -> int | None:
        """Return the number of the script's collectives so far, or None if a back end does not count."""
        groups: list[Any] = [
            group
            for group, ranks in list(dist.distributed_c10d._world.pg_group_ranks.items())
            if isinstance(group, dist.ProcessGroup)
            and not self._alike.issuperset(ranks)
            and group.group_desc != CHECKPOINT_GROUP
        ]
        for group in groups:
            _count_sends(group.__class__)
        try:
            total: int = sum(group._get_sequence_number_for_group() + _SENDS[id(group)] for group in groups)
        except RuntimeError:
            return None
        return total - self._ignored

    @contextmanager
    def ignoring(self) -> Iterator[None]:
        """Wrap the runtime's own collectives within a backward pass."""
        before = self.count() or 0
        yield
        self._ignored += (self.count() or 0) - before

"""Finds out whether a script's backward passes exchange gradients between ranks, as SyncBatchNorm's do.

Such ranks need one unit (``loss_scale``), because each multiplies a part of the others' gradients by its own.
They wait for each other in every pass anyway. Torch counts the collectives of each process group, but
NCCL's count leaves out point-to-point messages, so this module counts those.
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
from ftruntime.train.model.replica_collectives import largest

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
    """Watches all process groups but that of the checkpoints, which another thread uses at any time.

    are_known:  whether a pass of any rank has had a collective, as of the last call of ``agree``
    """

    def __init__(self, layout: ReplicaLayout) -> None:
        self._alike = set(layout.dim("tp").ranks)  # these ranks have the same weights
        self.are_known = self._is_seen = False
        self._before_forward = self._ignored = 0

    def _count(self) -> int:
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
        except RuntimeError:  # a back end that does not count
            self._is_seen = True
            return 0
        return total - self._ignored

    def begin_microbatch(self) -> None:
        self._before_forward = self._count()

    def are_likely(self) -> bool:
        """Return whether the forward pass has had a collective. All ranks must call it."""
        return bool(largest(int(self._count() != self._before_forward or self._is_seen)))

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Wrap a backward pass."""
        before = self._count()
        yield
        self._is_seen |= self._count() != before

    @contextmanager
    def ignoring(self) -> Iterator[None]:
        """Wrap the runtime's own collectives within a backward pass."""
        before = self._count()
        yield
        self._ignored += self._count() - before

    def agree(self) -> None:
        """Update ``are_known``. All ranks must call it."""
        self.are_known = bool(largest(int(self._is_seen)))

"""A small stand-in that replicas exchange in place of a model that is too large to have values.

The Trainer collects gradients and runs the optimizer on the mock GPU, at full size. The driver sees a few
numbers for each bucket, whose gradient follows from the step's samples: they are summed, applied, fetched,
saved and checked. Totals and plain values, such as a scheduler's, travel as they are.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from ftruntime.driver import Work
from ftruntime.protocol.plan import Plan
from ftruntime.train.state.trainee import TorchTrainee
from ftruntime.train.state.training_state import VALUES

from .small_shard import BUCKET_BYTES, SmallShard


class Miniature(SmallShard):
    """A small ``Trainee`` that stands in for ``trainee`` towards the driver.

    ``full_bytes`` are the sizes of the real buckets, and ``bucket_bytes`` those of the miniature's.
    """

    def __init__(self, trainee: TorchTrainee, full_bytes: Sequence[int]) -> None:
        super().__init__(trainee.address[1], len(trainee.groups))
        self._trainee = trainee
        self._full_bytes = full_bytes
        self.bucket_bytes = (*[BUCKET_BYTES] * self._count, *full_bytes[self._count :])
        self._grads: list[Tensor] = []
        self._sums: list[Tensor] = []

    def full_size(self, work: Work, first_ready: Callable[[int], object]) -> Work:
        """Return a copy of ``work`` with buckets of the full size, for the body of the step.

        As in a real job, the GPU holds the gradients and their sums. ``first_ready`` is called with the
        digest of the samples when bucket 0 is complete.
        """

        def ready(full: Work, bucket: int, event: Any) -> None:
            work.corpus_digest = full.corpus_digest
            if bucket == 0:
                first_ready(work.corpus_digest)
            if bucket < self._count:
                self.write_gradient(work, bucket)
            else:
                work.grads[bucket][:] = self._trainee.place.fetch(full.grads[bucket], event)
            work.ready(bucket)

        self._release()
        self._grads = self._buckets()
        self._sums = self._buckets()
        full = Work(work.base, work.step, work.ranges, work.round, self._grads, ready)
        full.plan = work.plan
        full.discarded = work.discarded
        full.repeated = work.repeated
        return full

    def _buckets(self) -> list[Tensor]:
        device = self._trainee.device
        floats = (torch.zeros(size // 4, dtype=torch.float32, device=device) for size in self._full_bytes)
        return [bucket.view(torch.uint8) for bucket in floats]

    def _release(self) -> None:
        self._grads.clear()
        self._sums.clear()

    def state(self) -> list[Any]:
        return [*super().state(), self._trainee.content.values.data]

    def names(self) -> list[str]:
        return [*super().names(), VALUES]

    def apply(self, sums: Sequence[Any], plan: Plan, scalars: Sequence[float]) -> None:
        super().apply(sums, plan, scalars)
        self._grads.clear()
        full = (self._sums or self._buckets())[: self._count]
        self._trainee.apply([*full, *sums[self._count :]], plan, scalars)
        self._release()

    def installed(self) -> None:
        self._trainee.installed()

    def warm_up(self) -> None:
        self._trainee.warm_up()

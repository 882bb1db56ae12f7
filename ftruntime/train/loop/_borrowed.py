"""Keeps the gradients outside FSDP from staying in a CUDA graph's memory (``model/_own_memory``).

They are moved when their pass ends, or just before their bucket starts early, and one bucket at a time. Each
of these moments needs room for that bucket anyway. A copy at a gradient's arrival could raise the peak.
"""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

from ftruntime.train.model._own_memory import move_to_own_memory

from ._gradient_checks import Checksums


class BorrowedGradients:
    """Knows which gradients of a step still lie where autograd has got them. ``bucket_of`` has the bucket of
    each parameter outside FSDP by its ``id``."""

    def __init__(self, bucket_of: Mapping[int, int], checksums: Checksums) -> None:
        self._without_gradient = dict(bucket_of)
        self._checksums = checksums
        self._borrowed: dict[int, list[Tensor]] = {}  # parameters by bucket

    def arrived(self, param: Tensor) -> None:
        if param.grad is not None and (bucket := self._without_gradient.pop(id(param), None)) is not None:
            self._borrowed.setdefault(bucket, []).append(param)

    def move(self, bucket: int) -> None:
        if params := self._borrowed.pop(bucket, None):
            with self._checksums.own_write(params):  # a GPU's sum depends on the alignment
                move_to_own_memory(param.grad for param in params)

    def move_all(self) -> None:
        for bucket in list(self._borrowed):
            self.move(bucket)

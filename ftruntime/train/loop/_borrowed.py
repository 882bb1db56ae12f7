"""Keeps the gradients outside FSDP from staying in a CUDA graph's memory (``model/_own_memory``).

They are moved when their pass ends, one bucket at a time. The step's end needs room for one bucket anyway,
whereas a copy at a gradient's arrival would add to the activations.
"""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

from ftruntime.train.model._own_memory import is_borrowed, move_to_own_memory

from ._gradient_checks import Checksums


class BorrowedGradients:
    """Knows which gradients of a step still lie where autograd has got them. ``bucket_of`` has the bucket of
    each parameter outside FSDP by its ``id``."""

    def __init__(self, bucket_of: Mapping[int, int], checksums: Checksums) -> None:
        self._without_gradient = dict(bucket_of)
        self._checksums = checksums
        self._new: dict[int, list[Tensor]] = {}  # parameters by bucket

    def arrived(self, param: Tensor) -> None:
        if param.grad is not None and (bucket := self._without_gradient.pop(id(param), None)) is not None:
            self._new.setdefault(bucket, []).append(param)

    def move_all(self) -> None:
        while self._new:
            params = [param for param in self._new.popitem()[1] if is_borrowed(param.grad)]
            with self._checksums.own_write(params):  # a GPU's sum depends on the alignment
                move_to_own_memory(param.grad for param in params)

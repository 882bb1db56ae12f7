"""Keeps the gradients outside FSDP from staying in a CUDA graph's memory (``model/_own_memory``).

They are moved when their pass ends, one bucket at a time. A copy at a gradient's arrival would cost a launch
for each, and add to the memory of the activations.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from torch import Tensor

from ftruntime.train.model._own_memory import is_borrowed, move_to_own_memory

from ._devices import GradientStreams
from ._gradient_checks import Checksums


class BorrowedGradients:
    """Knows which gradients of a step still lie where autograd has got them. ``bucket_of`` has the bucket of
    each parameter outside FSDP by its ``id``."""

    def __init__(self, bucket_of: Mapping[int, int], checksums: Checksums, streams: GradientStreams) -> None:
        self._without_gradient = dict(bucket_of)
        self._checksums = checksums
        self._streams = streams
        self._new: dict[int, list[Tensor]] = {}  # parameters by bucket

    def arrived(self, param: Tensor) -> None:
        if param.grad is not None and (bucket := self._without_gradient.pop(id(param), None)) is not None:
            self._new.setdefault(bucket, []).append(param)
            self._streams.note_arrival()

    @contextmanager
    def moved_after(self) -> Iterator[None]:
        """Wrap a backward pass. A nested one leaves the gradients of the outer pass alone, because autograd
        has not waited for their streams yet."""
        outer, self._new = self._new, {}
        try:
            yield
        finally:
            new, self._new = self._new, outer
        for params in new.values():
            borrowed = [param for param in params if is_borrowed(param.grad)]
            with self._checksums.own_write(borrowed):  # a GPU's sum depends on the alignment
                move_to_own_memory((param.grad for param in borrowed), self._streams.before_free)

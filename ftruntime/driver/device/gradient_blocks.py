"""Allocates the gradient buffers of one step lazily: each bucket is allocated when it is first used.

A GPU then holds no more gradients during the forward pass than a plain loop does, and never those of two
steps at once.
"""

import threading
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from typing import Any

from ftruntime.driver.compute_memory import ComputeMemory, SharesLoopMemory
from ftruntime.driver.ring_bytes import whole_units
from ftruntime.protocol.config import JobConfig

from .sum_blocks import SumBlocks


class BucketViews(Sequence[Any]):
    """A lazy sequence of ``count`` bucket buffers, in which looking up item ``i`` calls ``view(i)``."""

    is_free: threading.Event | None = None  # of the gradients: set when nobody holds their blocks any more
    allocated: Container[int] = ()  # of the gradients: the buckets that have been looked up
    sums: SumBlocks | None = None  # of the gradients: ``GradientBlocks.sums``

    def __init__(self, count: int, view: Callable[[int], Any]) -> None:
        self._buckets = range(count)
        self._view = view

    def __len__(self) -> int:
        return len(self._buckets)

    def __iter__(self) -> Iterator[Any]:
        return map(self._view, self._buckets)

    def __getitem__(self, index: Any) -> Any:
        found = self._buckets[index]
        return list(map(self._view, found)) if isinstance(found, range) else self._view(found)


def in_order(blocks: Sequence[Any], order: Sequence[int]) -> Sequence[Any]:
    """Return the buckets ``blocks`` in ``order``. A lazy sequence stays lazy."""
    views = BucketViews(len(order), lambda place: blocks[order[place]])
    return views if isinstance(blocks, BucketViews) else list(views)


def by_number(blocks: Sequence[Any], order: Sequence[int]) -> Sequence[Any]:
    """Undo ``in_order``."""
    return in_order(blocks, sorted(range(len(blocks)), key=order.__getitem__))


def takes_scales(memory: ComputeMemory, config: JobConfig) -> bool:
    """Return whether the training loop may leave the scaling of its gradient buckets to the driver.

    The loop then puts the factors in ``Work.scales``, and each bucket is scaled into the buffer in which it
    is summed. That needs a GPU and a built-in all-reduce, because a plug-in may rely on gradients and sums
    being in separate memory.
    """
    return not memory.on_cpu and config.ftar.sums in ("ftar", "nccl")


def memory_of_sums(memory: ComputeMemory, config: JobConfig) -> SharesLoopMemory | None:
    """Return ``memory`` if an all-reduce between replicas can sum into ``SumBlocks`` in it.

    It cannot if it needs all its buffers when a round begins. A plug-in may, and FTAR does if neighbours
    write to them directly.
    """
    if not (takes_scales(memory, config) and isinstance(memory, SharesLoopMemory)):
        return None
    from ftruntime.ftar.backends import writes_directly  # needs torch

    return None if writes_directly(config) else memory


def reserve_sums(grads: Sequence[Any], bucket: int, event: Any) -> Any:
    """Return ``event``, or the result of ``SumBlocks.reserve`` if ``grads`` come with such blocks."""
    sums = sum_blocks_of(grads)
    return event if sums is None else sums.reserve(bucket, event)


def sum_blocks_of(grads: Sequence[Any]) -> SumBlocks | None:
    return grads.sums if isinstance(grads, BucketViews) else None


def weighted(
    grads: Sequence[Any],
    scales: Mapping[int, Any] | None,
    into: Sequence[Any] | None = None,
    narrow: Container[int] = (),
) -> Sequence[Any]:
    """Return a lazy sequence of the buckets ``grads``, each multiplied by its factor in ``scales``.

    The multiplication runs on the caller's stream each time a bucket is looked up. The product is written to
    the same bucket of ``into``, or to new memory if ``into`` is None. It is float32 also for the
    ``narrow`` buckets.
    """
    if scales is None:
        return grads
    import torch  # a driver on the host runs without torch

    def product(bucket: int) -> Any:
        if bucket not in scales and bucket not in narrow:
            return grads[bucket]
        target = None if into is None else into[bucket].view(torch.float32)
        if bucket in narrow:
            values = grads[bucket].view(torch.bfloat16)
            wide = values.float() if target is None else target.copy_(values[: len(target)])
            return wide.mul_(scales.get(bucket, 1.0)).view(torch.uint8)
        return torch.mul(grads[bucket].view(torch.float32), scales[bucket], out=target).view(torch.uint8)

    return BucketViews(len(grads), product)


class GradientBlocks:
    """Holds a block of ``memory`` for each bucket of ``sizes`` bytes. Any thread may use it.

    The ``narrow`` buckets hold bfloat16 in place of float32, and so have half their size. That needs
    ``takes_scales``, because they become float32 as they are scaled.

    sums:  the blocks in ``sums_in`` for the all-reduce of these gradients, which all its attempts use
    """

    def __init__(
        self,
        memory: ComputeMemory,
        sizes: Sequence[int],
        narrow: Container[int] = (),
        sums_in: SharesLoopMemory | None = None,
    ) -> None:
        self._memory = memory
        self.sums = None if sums_in is None else SumBlocks(sums_in, sizes)
        self._sizes = [size // 2 if bucket in narrow else size for bucket, size in enumerate(sizes)]
        self._blocks: dict[int, Any] = {}
        self._lock = threading.Lock()
        self._is_free = threading.Event()

    def __del__(self) -> None:
        self._blocks.clear()
        self._is_free.set()

    def gradients(self) -> Sequence[Any]:
        """Return the buckets at their exact sizes, for ``Work.grads``. Host memory is allocated at once."""
        views = BucketViews(len(self._sizes), self._exact)
        views.is_free = self._is_free
        views.allocated = self._blocks
        views.sums = self.sums
        return list(views) if self._memory.on_cpu else views

    def tensors(self) -> Sequence[Any]:
        """Return the buckets as tensors that are padded to a multiple of 16 bytes, for an all-reduce."""
        views = BucketViews(len(self._sizes), lambda bucket: self._memory.tensor(self._block(bucket)))
        return list(views) if self._memory.on_cpu else views

    def _exact(self, bucket: int) -> Any:
        block, size = self._block(bucket), self._sizes[bucket]
        return block if size == whole_units(size) else block[:size]

    def _block(self, bucket: int) -> Any:
        with self._lock:
            if bucket not in self._blocks:
                size = self._sizes[bucket]
                block = self._blocks[bucket] = self._memory.take(whole_units(size))
                if size < whole_units(size):
                    block[size:] = 0  # the padding is summed too
            return self._blocks[bucket]

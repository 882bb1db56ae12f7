"""Holds the result buffers of a round that an all-reduce back end, such as FTAR or NCCL, reduces."""

from collections.abc import Callable, Container, Mapping, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass
from typing import Any

from ftruntime.driver.compute_memory import ComputeMemory
from ftruntime.driver.ring_bytes import whole_units
from ftruntime.ftar.device.cuda_driver import await_driver
from ftruntime.protocol.geometry import Geometry
from ftruntime.protocol.layout import layout
from ftruntime.seams import Summing
from ftruntime.system.memory import Bytes

from .gradient_blocks import BucketViews, by_number, in_order, weighted
from .sum_blocks import SumBlocks


@dataclass(eq=False, repr=False)
class ExternalRound:
    """Holds ``sums``, the buffers for the result of one round's all-reduce of ``grads``.

    The all-reduce thread calls ``allocate`` and ``complete`` after it has released the previous round. So a
    retry reuses the memory of the failed round, and a GPU holds only one set of result buffers at a time.

    scales:   a factor for each bucket; the scaled gradients are written to ``sums`` and reduced in place
    in_place: whether ``grads`` serve as the sums, without their ``scales`` (``Gradients.in_place``)
    narrow:   the buckets of ``grads`` that hold bfloat16
    order:    the buckets in the order of ``geometry`` and ``sums``; the other arguments go by number
    blocks:   the memory of ``sums``, if the back end looks each bucket up only once it is ready
    held_in:  at a replica that catches up on a GPU, the host memory to which the result is moved
    reader:   background work that may still read the result of an earlier round. On a GPU without
              ``blocks``, it returns the event after which the device does not either
    """

    learned = False

    memory: ComputeMemory
    geometry: Geometry
    grads: Sequence[Any]
    scales: Mapping[int, Any] | None
    held_in: Future[list[Bytes]] | None
    reader: Future[Any] | None
    in_place: bool = False
    narrow: Container[int] = ()
    order: Sequence[int] = ()
    blocks: SumBlocks | None = None

    def __post_init__(self) -> None:
        self._sizes = self.geometry.buckets
        self._table = layout(self.geometry, 0)
        self.order = self.order or range(len(self._sizes))
        self.sums: Sequence[Any] = [] if self.blocks is None else self._views(self.blocks.exact)

    def _views(self, view: Callable[[int], Any]) -> Sequence[Any]:
        return in_order(BucketViews(len(self._sizes), view), self.order)

    def allocate(self, wanted: Summing, offered: Sequence[Any] | None) -> Summing:
        """Return the all-reduce request ``wanted`` with memory for its sums: ``blocks``, or the buffers that
        the back end has ``offered``, or else new ones."""
        if self.in_place:
            return wanted._replace(sums=self.grads)
        memory = self.memory
        if self.reader is not None:
            wait([self.reader])
            if not memory.on_cpu and self.blocks is None:
                wanted = wanted._replace(begins=self.reader.result())
        if self.blocks is None:
            tensors = offered or [memory.tensor(memory.take(whole_units(size))) for size in self._sizes]
            blocks = [tensor.numpy() if memory.on_cpu else tensor for tensor in tensors]
            self.sums = [block[:size] for block, size in zip(blocks, self._sizes, strict=True)]
        else:
            tensors = self._views(self.blocks.padded)
            if wanted.grads is None:  # no pass reserves them
                await_driver()
                wanted = wanted._replace(begins=self.blocks.reserve_all())
        if wanted.grads is None:
            return wanted._replace(sums=tensors)
        grads = weighted(wanted.grads, self.scales, by_number(tensors, self.order), self.narrow)
        return wanted._replace(grads=in_order(grads, self.order), sums=tensors)

    def complete(self) -> None:
        """Move the all-reduce result to host memory, if this is a catcher on a GPU. Raises MemoryError."""
        if self.in_place:
            self.sums = self.sums or list(self.grads)  # no sooner, because looking a bucket up allocates it
            return
        self.sums, self.blocks = list(self.sums), None  # the norm and the update must get the same objects
        if self.held_in is not None:
            summed = self.memory.mark()
            held = list(in_order(self.held_in.result(), self.order))
            for block, into in zip(self.sums, held, strict=True):
                self.memory.save(block, into, summed)
            self.sums = held

    def finished(self, index: int) -> Any:
        """Return summed chunk ``index``, in the order in which the ring's first member completes chunks."""
        spot = self._table.finished[index]
        return self.sums[spot.bucket][spot.start : spot.end]

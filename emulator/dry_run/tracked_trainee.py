"""Stands between the driver and a Trainer's model on mock GPUs, and replaces large gradients by tracked
elements.

The Trainer collects its gradients at full size. If they are large, replicas sum one number for each
parameter, which is derived from the step's samples. That sum becomes the parameter's gradient in the shipped
update. The loss, the metrics and the changes of buffers (``Totals``) are summed as they are.
"""

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from msgspec.structs import replace
from torch import Tensor

from ftruntime.driver import Work
from ftruntime.driver.compute_memory import ComputeMemory, OnHost, SharesLoopMemory
from ftruntime.driver.device.gradient_blocks import GradientBlocks, reserve_sums, sum_blocks_of
from ftruntime.driver.worker import StateSample
from ftruntime.protocol.config import Ftar
from ftruntime.protocol.plan import Plan
from ftruntime.rank_memory import slot_bytes
from ftruntime.train.model.accelerator import as_tensor
from ftruntime.train.model.bucket_groups import Group, Piece, floats_of
from ftruntime.train.state.norms import Copies, SquareNorm
from ftruntime.train.state.trainee import TorchTrainee

from ..gpu import tracking
from ..gpu.machine import Machine, host_view
from .small_shard import ELEMENTS, numbers_of_samples

CHUNK_BYTES: Final = 16 << 10


class TrackedTrainee:
    """A ``Trainee`` that follows tracked elements while ``trainee`` changes its state, and then calls
    ``changed``.

    place, groups:  the memory and the gradient buckets that the driver sees
    on_update:      called after each update, with its plan
    """

    dtype = "float32"

    def __init__(self, machine: Machine, trainee: TorchTrainee, changed: Callable[[], object]) -> None:
        self._machine = machine
        self._trainee = trainee
        self._changed = changed
        self.in_place = trainee.in_place
        self.place = trainee.place
        self.groups = trainee.groups
        self.on_update: Callable[[Plan], object] = lambda plan: None

    @property
    def _narrow_buckets(self) -> frozenset[int]:
        """Those of ``trainee``, unless the driver sees only tracked elements."""
        return self._trainee._narrow_buckets if self.groups is self._trainee.groups else frozenset()

    def for_script(self, work: Work) -> Work:
        """Return the work that the script computes when the driver asks for ``work``."""
        return work

    def _for_update(self, sums: Sequence[Any]) -> Sequence[Any]:
        return sums

    def _for_driver(self, view: Any) -> Any:
        if self.place.on_cpu and isinstance(view, Tensor):
            self._machine.sync_device(view.get_device())
            return host_view(view).numpy().data
        return view

    def state(self) -> list[Any]:
        return list(map(self._for_driver, self._trainee.state()))

    def stored_bytes(self) -> int:
        return self._trainee.stored_bytes() if self.place is self._trainee.place else 0

    def copy_for_save(self, copy_views: Callable[[Sequence[Any]], Any], after: Any) -> Any:
        if self.stored_bytes():
            return self._trainee.copy_for_save(copy_views, after)
        return copy_views(self.state())

    def names(self) -> list[str]:
        return self._trainee.names()

    def compared(self) -> list[tuple[str, Any]]:
        return [(name, self._for_driver(view)) for name, view in self._trainee.compared()]

    def sample_state(self) -> StateSample | None:
        if (sample := self._trainee.sample_state()) is None:
            return None
        block = sample.block.cpu().numpy() if self.place.on_cpu else sample.block
        return sample._replace(block=block, request_check=None)  # large tensors have no values to sum

    def turns(self) -> list[int]:
        return self._trainee.turns()

    def square_norm(self, sums: Sequence[Any]) -> float:
        return self._trainee.square_norm(sums)

    def apply(self, sums: Sequence[Any], plan: Plan, scalars: Sequence[float]) -> None:
        with self._changing():
            self._trainee.apply(self._for_update(sums), plan, scalars)
        self.on_update(plan)

    def apply_in_turn(
        self, sums: Sequence[Any], plan: Plan, scalars: Sequence[float], free: Callable[[int], None]
    ) -> None:
        with self._changing():
            self._trainee.apply_in_turn(self._for_update(sums), plan, scalars, free)
        self.on_update(plan)

    def installed(self) -> None:
        with self._changing():
            self._trainee.installed()

    def warm_up(self) -> None:
        self._trainee.warm_up()

    @contextmanager
    def _changing(self) -> Iterator[None]:
        with tracking.updating(self._machine):
            yield
        self._changed()


class TrackedGradients(TrackedTrainee):
    """Also replaces the gradients. ``ftar`` has the sizes of the real buckets and slots."""

    def __init__(
        self,
        machine: Machine,
        trainee: TorchTrainee,
        changed: Callable[[], object],
        ftar: Ftar,
        place: ComputeMemory,
        layout: Copies,
    ) -> None:
        super().__init__(machine, trainee, changed)
        self.place = place
        self._ftar = ftar
        self._full_groups = _gradient_groups(trainee)
        self.groups = list(map(_tracked_elements_of, self._full_groups))
        self._count = len(self.groups)
        self._norm = SquareNorm(self.groups, OnHost(), layout)
        self._full: Work | None = None
        self._sums: list[Tensor] = []
        self._slots: Any = None

    def for_script(self, work: Work) -> Work:
        """Return a copy of ``work`` with full-size buckets. A warm-up has no driver, and needs no copy.

        As in a real job, the GPU holds the gradients, and with several replicas their sums and the slots.
        The sums are allocated bucket by bucket if those of ``work`` are.
        """
        place = self._trainee.place
        self._release()
        has_sum_blocks = sum_blocks_of(work.grads) is not None
        self._sums = [] if self.in_place or has_sum_blocks else list(map(self._take, self._ftar.buckets))
        if self._slots is None and self._ftar.sums == "ftar" and not (place.on_cpu or self.in_place):
            self._slots = place.take(slot_bytes(self._ftar.slots, self._ftar.chunk_bytes))
        memory = copy.copy(place)
        if not place.on_cpu:
            vars(memory)["take"] = self._take
        sums_in = memory if has_sum_blocks and isinstance(memory, SharesLoopMemory) else None
        blocks = partial(GradientBlocks, memory, self._ftar.buckets, self._trainee._narrow_buckets, sums_in)
        grads = blocks().gradients()
        if not work.is_ordered:
            work.grads = grads
            return work
        full = self._full = copy.copy(work)
        full.grads = grads
        full.scales = None if place.on_cpu else {}
        full._report = partial(self._ready, work)
        full._release = partial(self._renew, work, blocks)
        return full

    def _renew(self, work: Work, blocks: Callable[[], GradientBlocks]) -> None:
        assert self._full is not None
        self._full._drop_views()
        work._release()
        self._full.grads = blocks().gradients()

    def _take(self, size: int) -> Tensor:
        """Allocate a bucket. Its first access says that it holds floats, which decides if it has values."""
        floats = torch.empty(size // 4, dtype=torch.float32, device=self._trainee.device)
        self._machine.access(floats)
        return floats.view(torch.uint8)

    def _ready(self, work: Work, full: Work, bucket: int, event: Any) -> None:
        event = reserve_sums(full.grads, bucket, event)
        work.corpus_digest = full.corpus_digest
        work.sample_digests = full.sample_digests
        work.fed = full.fed
        if bucket < self._count:
            numbers = numbers_of_samples(work, self._trainee.address[1], bucket, self.groups[bucket].elements)
            small = (sum(samples.count for samples in work.ranges) * numbers).view(np.uint8)
        else:
            small = self._trainee.place.fetch(full.grads[bucket], event)
        if self.place.on_cpu:
            self.place.load([work.grads[bucket]], small)
        else:  # a blocking copy would make the host wait for each reduce-scatter, as no real job's does
            work.grads[bucket].copy_(torch.from_numpy(small).pin_memory(), non_blocking=True)
        work.ready(bucket, self.place.mark())

    def _release(self) -> None:
        if self._full is not None:
            self._full.grads = []
        self._sums = []

    def _on_host(self, sums: Sequence[Any]) -> list[Any]:
        joined = torch.cat([as_tensor(block) for block in sums[: self._count]])  # for one wait in all
        ends = np.cumsum([len(block) for block in sums[: self._count]])
        return np.split(np.asarray(self.place.fetch(joined)), ends[:-1])

    def square_norm(self, sums: Sequence[Any]) -> float:
        return self._norm(self._on_host(sums)) * float(self._trainee.scale) ** 2

    def _for_update(self, sums: Sequence[Any]) -> Sequence[Any]:
        grads = [] if self._full is None else self._full.grads
        own = grads if self.in_place else []
        if (blocks := sum_blocks_of(grads)) is not None:
            own = list(map(blocks.exact, range(self._count)))
        full = (own or self._sums or list(map(self._take, self._ftar.buckets)))[: self._count]
        self._release()
        for group, block, small in zip(self._full_groups, full, self._on_host(sums), strict=True):
            flat = floats_of(as_tensor(block), group)
            for (_, start, numel), value in zip(group.pieces, small.view(np.float32).tolist(), strict=False):
                tracking.keep(self._machine, flat[start : start + numel], value)
        return [*full, *sums[self._count :]]


def for_tracked_elements(trainee: TorchTrainee, ftar: Ftar) -> Ftar:
    """Return the settings of an all-reduce that sums the tracked elements of the gradients."""
    sizes = [4 * _tracked_elements_of(group).elements for group in _gradient_groups(trainee)]
    return replace(ftar, buckets=(*sizes, *ftar.buckets[len(sizes) :]), chunk_bytes=CHUNK_BYTES)


def _gradient_groups(trainee: TorchTrainee) -> list[Group]:
    more = len(trainee.losses.bucket_bytes) if trainee.losses else 0
    return trainee.groups * (1 + more // len(trainee.groups))


def _tracked_elements_of(group: Group) -> Group:
    """Return a bucket with one number for each parameter of ``group``, padded for a ring to divide."""
    pieces = tuple(Piece(piece.param, at, 1) for at, piece in enumerate(group.pieces))
    return Group(ELEMENTS * (1 + len(pieces) // ELEMENTS), pieces, None)

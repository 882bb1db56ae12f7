"""Reduces the gradients of a model without FSDP during the step's last backward pass.

A bucket is *taken* when it is full: its gradients are copied into it, all-reduced within the replica, and
handed to the driver as FSDP's are. Which pass is the last, and when a bucket is full, are predictions from
earlier steps. No result depends on them:

    after a bucket was taken                    this step    later steps
    ------------------------------------------  -----------  -------------------------------
    another backward pass begins                withdrawn    wait for that many passes
    a nested pass adds to one of its gradients  withdrawn    wait for that many gradients
    the script writes to one of its gradients   withdrawn    take all buckets after the body

The ranks agree on this before the round's last bucket is sent (!). To *withdraw* is to fail the round, and to
take all buckets again for its retry. The body does not run again. What a script does in every step is learned
in the process's first one, which takes nothing early.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from ftruntime.driver import Work
from ftruntime.driver.compute_memory import ComputeMemory
from ftruntime.train.model.bucket_groups import PLAIN_BYTES, Group
from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.model.replica_collectives import largest_each
from ftruntime.train.torch_internals import graphs_cut_at, has_uncut_graphs

from ._bucket_parts import Part, Reduction, finish_all
from ._bucket_queue import BucketQueue
from .gradients import Gradients, elements_of, sample_of
from .loss_scale import Number, ratio

MAX_WITHDRAWALS: Final = 4  # each costs an all-reduce
# A rank may take its buckets before a long pause, and another after it. A hang shows in the default group.
GROUP_TIMEOUT: Final = timedelta(days=7)


class OverlappedGradients(Gradients):
    """Takes buckets early on a CPU. ``param.grad`` and all results stay bitwise those of ``Gradients``."""

    @classmethod
    def suits(cls, model: nn.Module, groups: Sequence[Group], layout: ReplicaLayout) -> bool:
        """Return whether all ranks have a plain copy of ``model``, and it has several buckets."""
        if len(groups) == 1 or len(layout.dims) > 1 or layout.data_ranks < layout.ranks:
            return False
        if any(isinstance(param, DTensor) for param in model.parameters()):
            return False
        return all(type(piece.param) is nn.Parameter for group in groups for piece in group.pieces)

    def __init__(
        self, model: nn.Module, groups: Sequence[Group], place: ComputeMemory, layout: ReplicaLayout
    ) -> None:
        super().__init__(model, groups, place, layout)
        self._queue = BucketQueue(groups)
        self._group = self._group_for_buckets() if layout.ranks > 1 else None
        self._reducing: deque[tuple[int, list[Reduction]]] = deque()
        self._most_passes = 0  # that any rank has run for the last microbatch of a step
        self._withdrawals = 0
        self._is_off = False
        self._has_grown = False  # a GPU's memory, beyond what was measured; after ``_agree``, any rank's
        self._in_pass = self._is_watching = self._is_taking = False
        self._is_last_microbatch = self._is_first_loss = False

    def _group_for_buckets(self) -> Any:
        """Return a process group that the script does not use. Ranks with different branches fill a bucket at
        different times, so its all-reduce has no fixed place among those of SyncBatchNorm (!)."""
        return dist.new_group(timeout=GROUP_TIMEOUT)

    def close(self) -> None:
        # After a break, other ranks may still need the group. The script may also have destroyed all groups.
        if self._work is None and self._group in dist.distributed_c10d._world.pg_map:
            dist.destroy_process_group(self._group)
            self._group = None

    def _allows_overlap(self, work: Work) -> bool:
        return work.withdraw is not None

    def begin(self, work: Work) -> None:
        was_withdrawn = self.must_repeat and self.is_stale
        super().begin(work)
        self.is_stale = was_withdrawn
        self._overlaps = self._allows_overlap(work) and not (self._is_off or self.must_repeat)
        self._has_made_room = False  # on a GPU, by freeing the early buckets
        self._passes = 0
        self._early: set[int] = set()  # the buckets that were taken in a pass
        self._checksums: dict[Tensor, Tensor | None] = {}
        self._writes: list[Tensor] = []  # whether any checksum had changed, for each comparison

    def set_last(self, last: bool) -> None:
        super().set_last(last)
        self._passes = 0

    def end_body(self, work: Work) -> None:
        super().end_body(work)
        if self.must_repeat and self._overlaps and not self._first_step:
            self._discard_buckets(work)

    def _discard_buckets(self, work: Work) -> None:
        self._take_after_body(self._queue.order[len(self._early) :])  # other ranks may have taken them
        self._withdraw(work)

    def compiling(self) -> AbstractContextManager[None]:
        return graphs_cut_at(PLAIN_BYTES)

    def why_late(self) -> str:
        if self._withdrawals == MAX_WITHDRAWALS:
            return f"gradients have changed after their all-reduce began, in {MAX_WITHDRAWALS} steps"
        if self._is_off:
            return "the script writes to param.grad; do that in before_update="
        if self._passes < self._most_passes:
            return "the last microbatch has fewer backward passes than in an earlier step"
        if has_uncut_graphs():
            return "optimize_ddp is off, so a compiled graph yields its gradients at its end"
        return ""

    # -- backward passes -----------------------------------------------------------------------

    def backward(
        self,
        loss: Tensor,
        weight: Number,
        accumulation: int,
        *,
        first: bool,
        last: bool,
        name: str | None = None,
        retain_graph: bool = False,
    ) -> None:
        """Count this pass, and run it as ``Gradients.backward`` does."""
        self._before_pass(last, first)
        super().backward(loss, weight, accumulation, first=first, last=last, retain_graph=retain_graph)

    def _run(self, loss: Tensor, weight: Number, retain_graph: bool) -> None:
        with self._pass(loss, self._weight):
            super()._run(loss, weight, retain_graph)

    @contextmanager
    def own_backward(self, root: Any) -> Iterator[None]:
        if self._in_pass:
            with super().own_backward(root):
                yield
            return
        self._before_pass(last=True, first=False)
        with super().own_backward(root), self._pass(root, 1.0):
            yield

    def _before_pass(self, last: bool, first: bool) -> None:
        self._is_last_microbatch = last and self._last
        self._is_first_loss = first
        self._passes += self._is_last_microbatch
        self.is_stale |= bool(self._early)
        self._checksums = {}

    def _is_last_pass(self) -> bool:
        return self._passes == self._most_passes

    @contextmanager
    def _pass(self, root: Any, final_unit: Number) -> Iterator[None]:
        """Wrap a backward pass, after which the gradients are rescaled to ``final_unit``."""
        is_open = self._is_last_microbatch and not (self._is_off or self._early)
        takes = is_open and self._overlaps and self._is_last_pass()
        self._in_pass = True
        try:
            if takes or (is_open and self._first_step):
                self._final_unit = final_unit
                self._to_final = ratio(self._unit, final_unit)
                with self._watched_pass(root, takes):
                    yield
            else:
                yield
        finally:
            self._in_pass = self._is_watching = self._is_taking = False

    @contextmanager
    def _watched_pass(self, root: Any, takes: bool) -> Iterator[None]:
        """Wrap a pass that may be the last. If it ``takes`` buckets, all ranks have taken the same when it
        ends. A new operator may do anything, so its first pass is only observed."""
        is_known = self._queue.begin_pass(root)
        self.is_checked |= not is_known
        self._is_watching = True
        self._is_taking = takes and is_known
        if not self._is_taking:
            self._note_checksums(self._plain)
        yield
        if takes:
            if not is_known:
                self._compare_checksums()
            self._take_rest_early()

    def arrived(self, param: Tensor) -> None:
        """Take the buckets that this gradient completes, or note that it comes too late."""
        number = self._queue.numbers[id(param)]
        bucket = self._queue.bucket_of[number]
        is_late = bucket in self._early
        self.is_stale |= is_late
        if not self._is_watching:
            return
        self._count(number, bucket)
        if is_late:
            self._checksums.pop(param, None)
        elif not self._is_taking:
            self._note_checksums([param])
        self._advance()

    def _count(self, number: int, bucket: int) -> None:
        self._queue.arrived(number)

    def _advance(self) -> None:
        if self._is_taking:
            self._take_full()
            self._send_reduced(wait=False)

    def _take_full(self) -> None:
        order = self._queue.order
        while len(self._early) < len(order) and self._can_take(bucket := order[len(self._early)]):
            self._take_early(bucket)

    # -- buckets -------------------------------------------------------------------------------

    def _can_take(self, bucket: int) -> bool:
        return self._queue.is_full(bucket)

    def _take_early(self, bucket: int) -> None:
        with self._own_collectives():
            self._copy(bucket, self._to_final, self._final_unit)
        self._early.add(bucket)
        self._note_checksums(piece.param for piece in self._groups[bucket].pieces)

    def _take_rest_early(self) -> None:
        for bucket in self._queue.order[len(self._early) :]:
            self._take_early(bucket)

    def _take_after_body(self, buckets: Iterable[int]) -> None:
        for bucket in buckets:
            self._copy(bucket, 1.0, self._unit)

    def _copy(self, bucket: int, rescale: Number, unit: Number) -> None:
        assert self._work is not None
        self._reducing.append((bucket, self._reduce(self._work, bucket, rescale, unit)))
        self._send_reduced(wait=False)

    def _all_reduce(self, part: Part, values: Tensor) -> dist.Work | None:
        # After the pass, a GPU has nothing to compute meanwhile.
        if part.dims and self._overlaps and (self._in_pass or self._place.on_cpu):
            handle: dist.Work = dist.all_reduce(values, group=self._group, async_op=True)
            return handle
        return super()._all_reduce(part, values)

    def _send_reduced(self, wait: bool) -> None:
        """Send the buckets that the replica has reduced. Only ``wait`` sends the last of the round (!)."""
        work = self._work
        assert work is not None
        while self._reducing and (wait or len(self._sent) < len(work.grads) - 1):
            bucket, reductions = self._reducing[0]
            if not (wait or all(reduction.is_done() for reduction in reductions)):
                return
            self._reducing.popleft()
            finish_all(reductions)
            self._send(work, bucket)

    def _send_rest(self, work: Work) -> None:
        self._compare_checksums()
        if self._overlaps:
            self._take_after_body(self._queue.order[len(self._early) :])
        else:
            self._send_in_order(work, self._queue.order)
        if self._must_agree and self._agree():
            self._withdraw(work)
            self._take_after_body(self._queue.order)
        self._send_reduced(wait=True)

    def _drop_reductions(self) -> None:
        while self._reducing:
            for reduction in self._reducing.popleft()[1]:
                reduction.wait()

    def _withdraw(self, work: Work) -> None:
        self._drop_reductions()
        assert work.withdraw is not None
        self.is_stale = True
        work.withdraw()
        self._sent = set()

    @property
    def _must_agree(self) -> bool:
        return (self._overlaps or self._first_step) and not self._is_off

    def _agree(self) -> bool:
        """Learn from this step with all ranks, and return whether any has taken a bucket too early."""
        is_written = any(map(bool, self._writes))
        is_stale = self.is_stale or (is_written and bool(self._early))
        flags = map(int, (is_stale, is_written, self._has_grown, self._has_made_room))
        facts = largest_each(*flags, self._passes, *self._queue.finished_at)
        stale, unsafe, grown, made_room, passes, *finished_at = facts
        self._has_grown = bool(grown)
        self._queue.reorder(finished_at)
        self._most_passes = max(self._most_passes, passes)
        self._withdrawals += stale and not made_room
        self._is_off = bool(unsafe) or self._withdrawals == MAX_WITHDRAWALS
        return bool(stale)

    # -- writes by the script ------------------------------------------------------------------

    def _note_checksums(self, params: Iterable[Tensor]) -> None:
        if self.is_checked or self.is_sampled:
            self._checksums.update((param, _checksum(param, self.is_sampled)) for param in params)

    def _compare_checksums(self) -> None:
        """Note whether a gradient has changed without autograd, as through ``.data`` in a hook."""
        pairs = [(before, _checksum(param, self.is_sampled)) for param, before in self._checksums.items()]
        self._checksums = {}
        if any((before is None) != (now is None) for before, now in pairs):
            self._writes.append(torch.tensor(True, device="cpu"))
        elif both := [checksum for pair in pairs for checksum in pair if checksum is not None]:
            sums = torch.stack(both).nan_to_num(math.pi)  # not 0, by which a hook may replace all NaNs
            self._writes.append((sums[::2] != sums[1::2]).any())

    def _rescale(self, factor: Number) -> None:
        noted = list(self._checksums)
        self._compare_checksums()
        super()._rescale(factor)
        self._note_checksums(noted)


def _checksum(param: Tensor, is_sampled: bool) -> Tensor | None:
    """Return the sum of a gradient's elements, which unlike their norm shows a change of sign."""
    if param.grad is None:
        return None
    values = elements_of(param.grad).detach()
    if is_sampled:
        values = sample_of(values)
    if values.is_cpu and values.dtype == torch.bfloat16 and values.ndim > 1:
        values = values.sum(-1)  # a CPU would first convert all elements, which takes ten times as long
    return values.sum(dtype=torch.float32)

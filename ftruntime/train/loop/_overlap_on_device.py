"""Takes buckets during the backward pass on a GPU (``_overlap``), as far as they fit into its free memory.

Note [The order of collectives]
A second NCCL communicator would take memory, and needs one order of launches at all ranks just as well. So
the buckets use the replica's group, as may any hook or operator of the script, in any step. All ranks must
therefore take each bucket at the same place in their passes:

1. Only a pass that all ranks are known to run takes buckets, and only if they have the same ``uses``.
2. A *tick* is the arrival of a gradient of that graph, or the end of a nested pass. Buckets leave at ticks.
3. What only one rank knows, its memory and the gradients of its nested passes, decides nothing at once. It
   goes into the first tick of each bucket, on which the ranks agree after a step.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate, takewhile
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import nn

from ftruntime.driver import Work
from ftruntime.driver.compute_memory import ComputeMemory
from ftruntime.train.model.bucket_groups import Group
from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.model.replica_collectives import is_quick_on_host, largest_each

from ._bucket_parts import finish_all
from ._bucket_queue import CUSTOM
from ._overlap import OverlappedGradients
from ._pass_memory import PassMemory
from .gradients import CHECK_EVERY_STEPS, FIRST_CHECKED_STEPS

NEVER: Final = 1 << 40  # a tick that no pass reaches
MAX_PERIODS: Final = 16
MAX_EVALUATIONS: Final = 4096


class _Comparison:
    """Compares the ranks' digests in the background. A rank that takes no bucket gives None."""

    def __init__(self, digest: int | None, device: torch.device) -> None:
        place = torch.device("cpu") if is_quick_on_host() else device
        extremes = torch.full((2,), NEVER if digest is None else digest, dtype=torch.int64, device=place)
        if digest is not None:
            extremes[1:].neg_()
        handle = dist.all_reduce(extremes, dist.ReduceOp.MAX, async_op=extremes.is_cpu)
        self._extremes = extremes.to("cpu", non_blocking=True)
        if extremes.is_cpu:
            self._wait = handle.wait
        else:
            self._wait = torch.accelerator.current_stream(device).record_event().synchronize

    def difference(self) -> str:
        """Return why no bucket may leave, or "". It waits until all ranks have begun the pass, by when the
        device has a bucket's kernels queued."""
        self._wait()
        highest, lowest = self._extremes.tolist()
        if highest == NEVER:
            return "a rank's step has new operators, or may need more memory than any before"
        return "" if highest == -lowest else "the ranks use different parameters"


class OverlappedOnDevice(OverlappedGradients):
    """Takes buckets early on a GPU. ``param.grad`` and all results stay bitwise those of ``Gradients``."""

    can_make_room = True

    def __init__(
        self, model: nn.Module, groups: Sequence[Group], place: ComputeMemory, layout: ReplicaLayout
    ) -> None:
        super().__init__(model, groups, place, layout)
        self._side = torch.Stream(self._device)
        self._memory = PassMemory(self._device)
        self._periods: dict[int, bool] = {}  # of work after the passes, and whether its memory is measured
        self._evaluations: set[int] = set()  # the places of those whose memory is measured
        self._planned_bytes = 0
        self._first_ticks: dict[int, int] = {}  # of the buckets that fit, in their order
        self._nested_ticks = [0] * len(groups)  # by which nested passes have finished each bucket
        self._depth = 0  # of nested passes

    @property
    def _current(self) -> torch.Stream:
        return torch._C._accelerator_getStream(self._device.index)  # for each gradient, so without checks

    def _group_for_buckets(self) -> Any:
        return None

    def _allows_overlap(self, work: Work) -> bool:
        return super()._allows_overlap(work) and self._scales_of(work) is not None

    def begin(self, work: Work) -> None:
        super().begin(work)
        self._is_repeat = self.must_repeat
        self._copied_bytes = 0
        self._obstacle = ""  # why this step's pass has taken none of the planned buckets

    def set_last(self, last: bool) -> None:
        super().set_last(last)
        if last and self._must_agree:
            self._memory.begin_microbatch()

    def end_body(self, work: Work) -> None:
        if self._must_agree:  # also in a run that is repeated, since only that one evaluates
            self._memory.end_body(self._copied_bytes)
        super().end_body(work)

    def note_period(self, every: int, is_due: bool) -> None:
        if every in self._periods or len(self._periods) < MAX_PERIODS:
            self._periods[every] = is_due or self._periods.get(every, False)

    def make_room(self, place: int) -> None:
        """Free the early buckets unless this evaluation is measured. Other ranks learn of it later."""
        if self._in_pass or place in self._evaluations or len(self._evaluations) == MAX_EVALUATIONS:
            return
        if self._must_agree:  # or else this step measures nothing
            self._evaluations.add(place)
        if self._copied_bytes:
            assert self._work is not None
            self._discard_buckets(self._work)
            self._has_made_room = True

    def _discard_buckets(self, work: Work) -> None:
        if self._copied_bytes:
            self._drop_reductions()
            self.is_stale = True
            work._release()
            self._sent = set()
            self._copied_bytes = 0

    def why_late(self) -> str:
        if reason := super().why_late():
            return reason
        if self._work is not None and not self._allows_overlap(self._work):
            return "on a GPU, a source of bytes and an all-reduce plug-in wait for the backward pass"
        if self._layout.ranks > 1 and not self._is_last_pass():
            return "the last microbatch has several backward passes, or one that step.backward has not run"
        if len(self._first_ticks) < len(self._groups):
            return f"only {len(self._first_ticks)} of {len(self._groups)} buckets fit into the GPU's memory"
        return self._obstacle

    # -- backward passes -----------------------------------------------------------------------

    def _is_last_pass(self) -> bool:
        if self._layout.ranks > 1:  # ranks may have different numbers of further passes
            return self._is_first_loss and self._most_passes == 1
        return super()._is_last_pass()

    @contextmanager
    def own_backward(self, root: Any) -> Iterator[None]:
        """Wrap any backward pass. The end of a nested one is a tick."""
        is_nested = torch._C._current_graph_task_id() >= 0
        self._depth += is_nested
        try:
            with super().own_backward(root):
                yield
        finally:
            self._depth -= is_nested
        if is_nested and self._is_watching:
            self._advance()

    @contextmanager
    def _watched_pass(self, root: Any, takes: bool) -> Iterator[None]:
        self._stream = self._current
        self._is_on_one_stream = True
        self._tick = 0
        self._planned: dict[int, int] = {}  # ``_first_ticks``, unless this pass must take nothing
        self._comparison: _Comparison | None = None
        self._awaited = Counter[int]()  # the gradients of the graph itself, by bucket
        try:
            with super()._watched_pass(root, takes):
                if not self._memory.begin_pass(self._planned_bytes) or self._may_evaluate():
                    self._obstacle = "the step may need more memory than any before"
                elif self._is_taking:
                    self._planned = self._first_ticks
                if takes and self._first_ticks and self._layout.ranks > 1:
                    self._compare_graphs()
                yield
        except Exception:
            if self._layout.ranks > 1:  # the script may go on, with a collective
                self._take_rest_early()
            raise
        self._memory.end_pass(self._copied_bytes)
        if self._sent:
            assert self._work is not None
            self._work.note_wait()
            self._current.wait_stream(self._side)
            self._work.note_wait()

    def _may_evaluate(self) -> bool:
        """Return whether work of unknown size may follow this pass, while the buckets hold their memory."""
        work = self._work
        assert work is not None
        return any(work.step % every == 0 for every, is_measured in self._periods.items() if not is_measured)

    def _compare_graphs(self) -> None:
        uses = self._queue.uses
        self._awaited.update(self._queue.bucket_of[use] for use in set(uses) - {CUSTOM})
        digest = zlib.crc32(repr(uses).encode()) if self._planned else None
        with self._own_collectives():
            self._comparison = _Comparison(digest, self._device)

    def _count(self, number: int, bucket: int) -> None:
        """Count a gradient of the graph itself, or note by which tick a nested pass has added one."""
        self._queue.arrived(number)
        self._is_on_one_stream &= self._current == self._stream
        if self._depth:
            self._nested_ticks[bucket] = max(self._nested_ticks[bucket], self._tick + 1)
        else:
            self._awaited[bucket] -= 1

    def _advance(self) -> None:
        if not self._depth:
            self._tick += 1
            if self._planned:
                self._take_full()

    # -- buckets -------------------------------------------------------------------------------

    def _can_take(self, bucket: int) -> bool:
        """See Note [The order of collectives]."""
        is_full = self._awaited[bucket] <= 0 if self._layout.ranks > 1 else super()._can_take(bucket)
        return is_full and self._is_on_one_stream and self._is_due(bucket)

    def _is_due(self, bucket: int) -> bool:
        return self._tick >= self._planned.get(bucket, NEVER) and self._are_graphs_equal()

    def _are_graphs_equal(self) -> bool:
        if self._comparison is not None and (difference := self._comparison.difference()):
            self._obstacle = self._obstacle or difference
            self._planned = {}
        self._comparison = None
        return bool(self._planned)

    def _take_rest_early(self) -> None:
        if self._are_graphs_equal():
            for bucket in list(self._planned)[len(self._early) :]:
                self._take_early(bucket)

    def _take_early(self, bucket: int) -> None:
        self._copied_bytes += self._bucket_bytes[bucket]
        super()._take_early(bucket)

    def _send_reduced(self, wait: bool) -> None:
        """Only the side stream waits, and the totals follow the last bucket. In a job of one replica nobody
        waits for a bucket, so it is left to ``_send_rest``."""
        if self._reducing and not self.has_one_scale:
            for reduction in (one for _, some in self._reducing for one in some):
                if reduction.bucket is not None:
                    reduction.bucket()  # the side stream could not reuse the memory of the activations
                    reduction.values.record_stream(self._side)
            self._side.wait_stream(self._current)
            with self._side:
                super()._send_reduced(wait=True)

    def _send_rest(self, work: Work) -> None:
        """Agree first, so that each gradient can be freed when its bucket is known to be right."""
        self._current.wait_stream(self._side)
        self._compare_checksums()
        before = self._queue.order
        if must_agree := self._must_agree:
            self._has_grown = self._memory.has_grown
            if self._agree() and not self._has_made_room:
                self._withdraw(work)
        for bucket in () if self.is_stale else self._early:
            self._free(self._groups[bucket])
        if self.has_one_scale:
            self._finish_all(work)
        else:
            self._send_in_order(work, self._queue.order)
        is_due = self._steps < FIRST_CHECKED_STEPS or self._steps % CHECK_EVERY_STEPS == 0
        has_changed = self.is_stale or self._has_grown or self._queue.order != before
        if self._is_repeat or (must_agree and (is_due or has_changed)):
            self._plan(work)

    def _finish_all(self, work: Work) -> None:
        """Finish the buckets of the only replica, and report them together."""
        early = dict(self._reducing)
        self._reducing.clear()
        # A bucket of two types becomes float32 now, and exists twice meanwhile. There is least room for the
        # last, so that is the smallest.
        for bucket in sorted(self._queue.order, key=lambda bucket: -self._groups[bucket].elements):
            finish_all(early[bucket] if bucket in early else self._reduce_and_free(work, bucket))
        event = self._place.mark()
        for bucket in reversed(range(self.buckets)):  # the driver awaits bucket 0, and then takes all at once
            work.ready(bucket, event)

    def _plan(self, work: Work) -> None:
        """Agree on the buckets that fit at all ranks, and on their first ticks."""
        order = self._queue.order
        self._bucket_bytes = [self._early_bytes(work, bucket) for bucket in range(self.buckets)]
        room_bytes = self._memory.free_bytes()
        held = zip(order, accumulate(self._bucket_bytes[bucket] for bucket in order), strict=True)
        ticks = largest_each(*(self._nested_ticks[at] if size <= room_bytes else NEVER for at, size in held))
        self._first_ticks = dict(zip(order, takewhile(lambda tick: tick < NEVER, ticks), strict=False))
        self._planned_bytes = sum(self._bucket_bytes[bucket] for bucket in self._first_ticks)

    def _early_bytes(self, work: Work, bucket: int) -> int:
        """Return the memory that ``bucket`` takes during the pass: that of its gradients, as under DDP, and
        that of a wider copy if other replicas need one."""
        block_bytes, parts = len(work.grads[bucket]), self._parts[bucket]
        own_bytes = sum(part.elements * part.dtype.itemsize for part in parts if part.dtype)
        return own_bytes if self.has_one_scale or own_bytes == block_bytes else own_bytes + block_bytes

"""Takes buckets during the backward pass on a GPU (``_overlap``), as far as they fit below its peak memory.

Note [The order of collectives]
A second NCCL communicator would take memory, and needs one order of launches at all ranks just as well. So
the buckets use the replica's group, as may any hook or operator of the script, in any step. All ranks must
therefore take each bucket at the same place in their passes:

1. Only a pass that all ranks are known to run takes buckets, and only if they have the same ``graph_uses``.
2. A *tick* is the arrival of a gradient of that graph, or the end of a nested pass. Buckets leave at ticks.
3. What only one rank knows, its memory and the gradients of its nested passes, decides nothing at once. It
   goes into the first tick of each bucket, on which the ranks agree after a step.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import takewhile
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor, nn

from ftruntime.driver import Work
from ftruntime.driver.compute_memory import ComputeMemory
from ftruntime.train.model.bucket_groups import Group
from ftruntime.train.model.layout import ReplicaLayout

from ._bucket_queue import graph_uses
from ._overlap import OverlappedGradients
from ._pass_memory import NEVER, PassMemory
from .gradients import Gradients

FIRST_MEASURED_STEPS: Final = 3  # the first ones compile, tune and evaluate
MEASURE_EVERY_STEPS: Final = 101  # a prime, so that it seldom meets a periodic evaluation


class _Comparison:
    """Compares the ranks' digests in the background. A digest of None differs from all."""

    def __init__(self, digest: int | None, device: torch.device) -> None:
        extremes = torch.full((2,), 1 + (digest or 0), dtype=torch.int64, device=device)
        if digest is not None:
            extremes[1:].neg_()
        dist.all_reduce(extremes, dist.ReduceOp.MAX)
        self._extremes = extremes.to("cpu", non_blocking=True)
        self._copied = torch.accelerator.current_stream(device).record_event()

    def are_equal(self) -> bool:
        """Wait until the device has finished the forward pass. It has a bucket's kernels queued by then."""
        self._copied.synchronize()
        return not sum(self._extremes.tolist())


class OverlappedOnDevice(OverlappedGradients):
    """Takes buckets early on a GPU. ``param.grad`` and all results stay bitwise those of ``Gradients``."""

    def __init__(
        self, model: nn.Module, groups: Sequence[Group], place: ComputeMemory, layout: ReplicaLayout
    ) -> None:
        super().__init__(model, groups, place, layout)
        self._side = torch.Stream(self._device)
        self._memory = PassMemory(self._device)
        self._numbers: dict[Tensor, int] = {param: number for number, param in enumerate(self._plain)}
        self._first_ticks: dict[int, int] = {}  # of the buckets that fit, in their order
        self._nested_ticks = [0] * len(groups)  # by which nested passes have finished each bucket
        self._steps = 0
        self._depth = 0  # of nested passes

    @property
    def _current(self) -> torch.Stream:
        return torch.accelerator.current_stream(self._device)

    @property
    def _is_measured(self) -> bool:
        return self._steps < FIRST_MEASURED_STEPS or self._steps % MEASURE_EVERY_STEPS == 0

    def _group_for_buckets(self) -> Any:
        return None

    def _allows_overlap(self, work: Work) -> bool:
        return super()._allows_overlap(work) and self._scales_of(work) is not None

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
        self._tick = self._copied_bytes = 0
        self._planned: dict[int, int] = {}  # ``_first_ticks``, unless this pass must take nothing
        self._comparison: _Comparison | None = None
        self._awaited = Counter[int]()  # the gradients of the graph itself, by bucket
        try:
            with super()._watched_pass(root, takes):
                self._has_grown |= self._memory.begin_pass(
                    self._is_measured, self._steps < FIRST_MEASURED_STEPS
                )
                self._planned = self._first_ticks if self._is_taking and not self._has_grown else {}
                if takes and self._first_ticks and self._layout.ranks > 1:
                    self._compare_graphs(root)
                yield
        except Exception:
            if self._layout.ranks > 1:  # the script may go on, with a collective
                self._take_rest_early()
            raise
        if self._early:
            assert self._work is not None
            self._work.note_wait()
            self._current.wait_stream(self._side)
            self._work.note_wait()

    def _compare_graphs(self, root: Any) -> None:
        uses = graph_uses(root, self._numbers)
        self._awaited.update(self._queue.bucket_of[self._plain[use]] for use in set(uses) if use >= 0)
        digest = zlib.crc32(repr(uses).encode()) if self._planned else None
        self._comparison = _Comparison(digest, self._device)

    def arrived(self, param: Tensor) -> None:
        """Count a gradient of the graph itself, or note by which tick a nested pass has added one."""
        if self._is_watching:
            self._is_on_one_stream &= self._current == self._stream
            bucket = self._queue.bucket_of[param]
            if self._depth:
                self._nested_ticks[bucket] = max(self._nested_ticks[bucket], self._tick + 1)
            else:
                self._awaited[bucket] -= 1
        super().arrived(param)

    def _advance(self) -> None:
        if self._depth:
            return
        self._tick += 1
        self._memory.end_stretch()
        super()._advance()
        self._memory.begin_stretch(self._copied_bytes)

    # -- buckets -------------------------------------------------------------------------------

    def _can_take(self, bucket: int) -> bool:
        """See Note [The order of collectives]."""
        is_full = self._awaited[bucket] <= 0 if self._layout.ranks > 1 else super()._can_take(bucket)
        return is_full and self._is_on_one_stream and self._is_due(bucket)

    def _is_due(self, bucket: int) -> bool:
        return self._tick >= self._planned.get(bucket, NEVER) and self._are_graphs_equal()

    def _are_graphs_equal(self) -> bool:
        if self._comparison is not None and not self._comparison.are_equal():
            self._planned = {}
        self._comparison = None
        return bool(self._planned)

    def _take_rest_early(self) -> None:
        if self._are_graphs_equal():
            for bucket in list(self._planned)[len(self._early) :]:
                self._take_early(bucket)

    def _take_early(self, bucket: int) -> None:
        self._copied_bytes += 4 * self._groups[bucket].elements
        super()._take_early(bucket)

    def _filled(self, work: Work, bucket: int) -> None:
        if self._in_pass:
            super()._filled(work, bucket)
        else:
            Gradients._filled(self, work, bucket)

    def _send_reduced(self, wait: bool) -> None:
        if self._reducing:  # only the side stream waits, and the totals follow the last bucket
            self._side.wait_stream(self._current)
            with self._side:
                super()._send_reduced(wait=True)

    def _send_rest(self, work: Work) -> None:
        """Agree first, so that each gradient can be freed when its bucket is known to be right."""
        self._memory.end_stretch()
        self._current.wait_stream(self._side)
        self._compare_checksums()
        if self._must_agree and self._agree():
            self._withdraw(work)
        for bucket in self._sent:
            for piece in self._groups[bucket].pieces:
                piece.param.grad = None
        Gradients._send_rest(self, work)

    def _agree(self) -> bool:
        before = self._queue.order
        is_stale = super()._agree()
        order = self._queue.order
        if is_stale or self._has_grown or self._is_measured or order != before:
            fitting = self._memory.first_ticks(4 * self._groups[bucket].elements for bucket in order)
            ticks = self._largest(list(map(max, fitting, (self._nested_ticks[bucket] for bucket in order))))
            self._first_ticks = dict(zip(order, takewhile(lambda tick: tick < NEVER, ticks), strict=False))
        self._steps += 1
        self._has_grown = False
        return is_stale

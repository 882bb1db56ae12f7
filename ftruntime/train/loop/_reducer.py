"""Copies the gradients of parameters outside FSDP into their buckets, and all-reduces them in the replica."""

from collections.abc import Sequence
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor

from ftruntime.driver.device.gradient_blocks import sum_blocks_of
from ftruntime.train.model.bucket_groups import local
from ftruntime.train.state.named_losses import Loss

from ._bucket_parts import Part, Reduction, finish_all
from ._buckets import StepBuckets
from ._collector import LocalWatcher
from .loss_scale import Number, StepScale, add_scaled, is_one, multiply, ratio


class Reducer:
    """Reduces the ``buckets`` of one step. ``parts`` has those of each bucket, and ``seen`` is described at
    ``Collector.watch_local``."""

    def __init__(
        self,
        buckets: StepBuckets,
        scale: StepScale,
        parts: Sequence[Sequence[Part]],
        seen: LocalWatcher | None,
    ) -> None:
        self.buckets = buckets
        self.scale = scale
        self._job = buckets.job
        self._parts = parts
        self._seen = seen

    def start_early(self, bucket: int, rescale: Number, unit: Number) -> list[Reduction]:
        """Start the all-reduce of ``bucket`` beside a backward pass. Times ``rescale``, its gradients have
        ``unit``. The two factors are applied in turn, which rounds as ``reduce`` would after the pass."""
        with self.scale.own_collectives():
            return self._start(bucket, rescale, unit, is_async=True)

    def reduce(self, bucket: int) -> None:
        """All-reduce ``bucket`` after the loop's body."""
        reductions = self._start(bucket, 1.0, self.scale.unit, is_async=False)
        self.free_gradients(bucket)  # makes room for the next bucket
        finish_all(reductions)

    def free_gradients(self, bucket: int) -> None:
        if not self._job.place.on_cpu:  # where the update reuses them
            self._job.gradient_streams.before_free()
            for piece in self._job.group(bucket).pieces:
                piece.param.grad = None

    def early_bytes(self, bucket: int) -> int:
        """Return the memory that ``start_early`` takes: that of the bucket's gradients, as under DDP, that
        of a wider copy if other replicas need one, and that of the result of the all-reduce with them."""
        grads = self.buckets.work.grads
        block_bytes = len(grads[bucket])
        own_bytes = sum(part.elements * part.dtype.itemsize for part in self._parts[bucket] if part.dtype)
        wider_bytes = 0 if self._job.has_one_scale or own_bytes == block_bytes else block_bytes
        sums = sum_blocks_of(grads)
        return own_bytes + wider_bytes + (sums.sizes[bucket] if sums else 0)

    def add_named(self, loss: Loss) -> None:
        """Add the gradients of the parameters that ``loss`` trains to its buckets, and clear all others."""
        for bucket, group in enumerate(self._job.groups):
            flat = self.buckets.floats(loss.first_bucket + bucket)
            for param, start, numel in group.pieces:
                if param not in loss.params:
                    param.grad = None
                elif group.module is None and param.grad is not None:
                    add_scaled(flat[start : start + numel], flat_gradient(param), self.scale.unit)
                    self.buckets.used.add(param)

    @torch.no_grad()
    def _start(self, bucket: int, rescale: Number, unit: Number, is_async: bool) -> list[Reduction]:
        floats = partial(self.buckets.floats, bucket)
        parts = self._parts[bucket % len(self._parts)]
        is_empty = not any(part.elements for part in parts)
        if is_empty:
            floats().zero_()
        flat = floats() if len(parts) == 1 and not is_empty else None
        if self._job.losses is not None:  # the passes have added their weighted gradients to the bucket
            unit = 1.0
        common = self.scale.common_unit(unit)
        pending = self._pending_scale(bucket, flat is not None and flat.itemsize == 2, common)
        reductions = []
        for part in parts:
            # ``scale`` is the factor that the values lack.
            if flat is not None and part.dtype in (None, flat.dtype):
                values, scale = flat, pending
            else:
                values = torch.empty(
                    part.elements, dtype=part.dtype or torch.float32, device=self._job.place.device
                )
                scale = common
            if self._job.losses is None:
                self._gather(part, values, rescale, _over(unit, scale))
            elif values is not flat:
                values.copy_(torch.cat([floats().narrow(0, start, numel) for _, start, numel in part.pieces]))
            if self._seen is not None:
                for param, start, numel in part.packed:
                    self._seen(param, values.narrow(0, start, numel), 1.0 if scale is None else scale)
            handle = self._all_reduce(part, values, is_async)
            into = None if values is flat else floats
            reductions.append(Reduction(part, values, handle, into, _over(common, pending)))
        return reductions

    def _gather(self, part: Part, values: Tensor, first: Number, second: Number) -> None:
        """Copy the gradients of ``part`` into ``values``, times ``first`` and then times ``second``."""
        gradients = [(piece, _dense_gradient(piece.param)) for piece in part.packed]
        self.buckets.used.update(piece.param for piece, gradient in gradients if gradient is not None)
        if is_one(first) and values.is_cpu:
            self._job.fill(values, gradients, second)
            return
        if not is_one(first) and any(g is not None and g.dtype != values.dtype for _, g in gradients):
            gradients = [(piece, None if grad is None else grad * first) for piece, grad in gradients]
            first = 1.0
        self._job.fill(values, gradients, 1.0)
        if not is_one(first):
            torch._foreach_mul_([values], first)  # the kernel of ``Gradients._change_unit``
        multiply(values, second)

    def _pending_scale(self, bucket: int, is_narrow: bool, common: Number) -> Number | None:
        """Return the factor that the driver or the update applies to ``bucket``, if they apply one."""
        if self._job.losses is not None or (scales := self.buckets.scales) is None:
            return None
        if self._job.has_one_scale:
            return self.buckets.pending_scale(bucket, common)
        if is_narrow:  # the product is then not rounded to bfloat16
            scales[bucket] = common
        return scales.get(bucket)

    def _all_reduce(self, part: Part, values: Tensor, is_async: bool) -> dist.Work | None:
        if is_async and part.dims:  # which are all ranks (``Overlap.suits``)
            handle: dist.Work = dist.all_reduce(values, async_op=True)
            return handle
        for dim in part.dims:
            dist.all_reduce(values, group=self._job.layout.group(dim))
        return None


def _over(unit: Number, scale: Number | None) -> Number:
    return unit if scale is None or is_one(scale) else ratio(unit, scale)


def _dense_gradient(param: Tensor) -> Tensor | None:
    grad = param.grad
    if grad is None or (type(grad) is Tensor and grad.layout == torch.strided):
        return grad
    return flat_gradient(param)


def flat_gradient(param: Tensor) -> Tensor:
    grad = param.grad
    assert grad is not None
    if isinstance(grad, DTensor) and isinstance(param, DTensor):  # partial, with sequence parallelism
        grad = grad.redistribute(placements=param.placements)
    return local(grad).to_dense().reshape(-1)

"""Turns a summed bucket into the gradients of its parameters, with a few kernels for the whole bucket.

The device is idle meanwhile, because the host has just waited for the norm. A launch for each tensor would
therefore add to every step.
"""

from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from ftruntime.train.model.bucket_groups import Group, floats_of, local
from ftruntime.train.torch_internals import views_like

CACHED_ELEMENTS: Final = 1 << 17  # stay in a core's cache from one operation to the next
NARROWED_ELEMENTS: Final = 1 << 23  # at once, since each needs a temporary copy


class MeanGradients:
    """Gives the parameters of the bucket ``group`` their gradients in one update.

    The constructor needs no value from the device, so it can run while the device computes.

    own:       a GPU's block with this rank's own gradients. They are not needed after the commit, so the
               mean gradients become views of it where they can
    in_place:  whether ``own`` also serves as the sums
    """

    def __init__(self, group: Group, own: Tensor | None, in_place: bool) -> None:
        self._group = group
        self._params: list[Tensor] = [piece.param for piece in group.pieces]
        self._target = _block_of_gradients(group)
        self._views: Sequence[Tensor] = ()
        self._sums = None
        if own is None:
            return
        floats = floats_of(own, group)
        has_their_type = all(param.dtype == floats.dtype for param in self._params)
        if self._target is None and (in_place or has_their_type) and all(map(_can_view, self._params)):
            self._target = floats
            self._views = views_like(floats, self._params)
        if in_place:
            self._sums = floats

    def set(self, block: Tensor, divisor: float, clip: float) -> None:
        """Set each gradient to its slice of the summed ``block``, divided by ``divisor`` and then multiplied
        by ``clip``. This order makes the result bitwise equal to that of torch's own HSDP."""
        sums, target = self._sums, self._target
        if sums is None or sums.data_ptr() != block.data_ptr():
            sums = floats_of(block, self._group)
        if sums.dtype == torch.bfloat16:  # in which each pass would round
            divisor, clip = divisor / clip, 1.0
        if target is None:
            _copy_means(self._group, sums, divisor, clip)
            return
        if divisor != 1 or target.data_ptr() != sums.data_ptr():
            torch.div(sums if self._views else sums[: target.numel()], divisor, out=target)
        if clip != 1.0:
            target.mul_(clip)
        for param, view in zip(self._params, self._views, strict=False):
            param.grad = view if param.dtype == view.dtype else _narrowed(view, param.dtype)


def _copy_means(group: Group, sums: Tensor, divisor: float, clip: float) -> None:
    if sums.is_cpu:  # where a pass over the memory costs more than a call
        converted = sums.new_tensor(divisor)  # once, and not by each call
        cached = CACHED_ELEMENTS * torch.get_num_threads()
        for param, start, numel in group.pieces:
            shard = local(_gradient_of(param))
            part = sums[start : start + numel]
            pairs = [(part if shard.ndim == 1 else part.view_as(shard), shard)]
            if numel > cached and type(shard) is Tensor and shard.is_contiguous():
                pairs = list(zip(part.split(cached), shard.view(-1).split(cached), strict=True))
            for source, target in pairs:
                torch.div(source, converted, out=target)
                if clip != 1.0:
                    target.mul_(clip)
        return
    for dtype in dict.fromkeys(piece.param.dtype for piece in group.pieces):
        means = torch.div(sums, divisor, out=torch.empty_like(sums, dtype=dtype))
        if clip != 1.0:
            means.mul_(clip)
        pieces = [piece for piece in group.pieces if piece.param.dtype == dtype]
        params: list[Tensor] = [piece.param for piece in pieces]
        # A recovering replica needs the alignment of the others, on which an optimizer's norms depend (!).
        if len(pieces) == len(group.pieces) and all(map(_can_view, params)):
            for piece, view in zip(pieces, views_like(means, params), strict=True):
                piece.param.grad = view
            return
        shards = [local(_gradient_of(piece.param)) for piece in pieces]
        parts = [means[start : start + numel] for _, start, numel in pieces]
        torch._foreach_copy_(shards, list(map(Tensor.view_as, parts, shards)))


def _can_view(param: Tensor) -> bool:
    return type(param.data) is Tensor and param.is_contiguous() and param.numel() > 0


def _narrowed(values: Tensor, dtype: torch.dtype) -> Tensor:
    """Convert ``values`` to the shorter ``dtype`` within their own memory."""
    wide = values.view(-1)
    narrow = wide.view(dtype)[: wide.numel()]
    for source, target in zip(wide.split(NARROWED_ELEMENTS), narrow.split(NARROWED_ELEMENTS), strict=True):
        target.copy_(source.to(dtype))  # which overwrites only what is converted already
    return narrow.view_as(values)


def _block_of_gradients(group: Group) -> Tensor | None:
    """Return one flat view of all gradients of ``group``, if FSDP has stored them contiguously at the same
    offsets as in the bucket. Otherwise return None."""
    first = None
    address = item = end = 0
    for param, start, numel in group.pieces:
        grad = param.grad
        if group.module is None or not isinstance(grad, DTensor) or grad.dtype != group.pieces[0].param.dtype:
            return None
        shard = grad._local_tensor
        if first is None:
            first = shard
            address = shard.data_ptr()
            item = shard.element_size()
        if numel and not (shard.data_ptr() == address + item * start and shard.is_contiguous()):
            return None
        end = start + numel if numel else end
    if first is None or first.untyped_storage().nbytes() < item * (int(first.storage_offset()) + end):
        return None
    return first.detach().as_strided((end,), (1,))


def _gradient_of(param: Tensor) -> Tensor:
    """Return a ``param.grad`` that can be overwritten, allocating one if needed. Tensor parallelism may leave
    a gradient with a ``Partial`` placement. That one is replaced too, or its new value would be summed
    again."""
    grad = param.grad
    if (
        grad is None
        or grad.is_sparse
        or getattr(grad, "placements", None) != getattr(param, "placements", None)
    ):
        grad = param.grad = torch.empty_like(param)
    return grad

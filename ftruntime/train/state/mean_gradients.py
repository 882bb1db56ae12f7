"""Turns a summed bucket into the gradients of its parameters, with a few kernels for the whole bucket.

The device is idle meanwhile, because the host has just waited for the norm. A launch for each tensor would
therefore add to every step.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from ftruntime.train.model.bucket_groups import Group, local
from ftruntime.train.torch_internals import views_like


def set_gradients(group: Group, sums: Tensor, divisor: float, clip: float, in_place: bool = False) -> None:
    """Set each parameter's gradient to its slice of ``sums``, divided by ``divisor`` and then multiplied by
    ``clip``. This order makes the result bitwise equal to that of torch's own HSDP. With ``in_place``, the
    gradients may be views of ``sums``."""
    if sums.dtype == torch.bfloat16:  # in which each pass would round
        divisor, clip = divisor / clip, 1.0

    def mean(into: Tensor) -> Tensor:
        if not (in_place and divisor == 1 and into.data_ptr() == sums.data_ptr()):
            torch.div(sums[: len(into)], divisor, out=into)
        return into if clip == 1.0 else into.mul_(clip)

    if (block := _block_of_gradients(group)) is not None:
        mean(block)
        return
    params: list[Tensor] = [piece.param for piece in group.pieces]
    if in_place and all(map(_can_view, params)):
        for param, view in zip(params, views_like(mean(sums), params), strict=True):
            param.grad = view if param.dtype == sums.dtype else _narrowed(view, param.dtype)
        return
    if sums.is_cpu:  # where a pass over the memory costs more than a call
        converted = sums.new_tensor(divisor)  # once, and not by each call
        for param, start, numel in group.pieces:
            shard = local(_gradient_of(param))
            part = sums[start : start + numel]
            torch.div(part if shard.ndim == 1 else part.view_as(shard), converted, out=shard)
            if clip != 1.0:
                shard.mul_(clip)
        return
    for dtype in dict.fromkeys(piece.param.dtype for piece in group.pieces):
        means = mean(torch.empty_like(sums, dtype=dtype))
        pieces = [piece for piece in group.pieces if piece.param.dtype == dtype]
        shards = [local(_gradient_of(piece.param)) for piece in pieces]
        parts = [means[start : start + numel] for _, start, numel in pieces]
        torch._foreach_copy_(shards, list(map(Tensor.view_as, parts, shards)))


def _can_view(param: Tensor) -> bool:
    return type(param.data) is Tensor and param.is_contiguous() and param.numel() > 0


def _narrowed(values: Tensor, dtype: torch.dtype) -> Tensor:
    """Convert ``values`` to the shorter ``dtype`` within their own memory."""
    return values.view(-1).view(dtype)[: values.numel()].view_as(values).copy_(values.to(dtype))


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

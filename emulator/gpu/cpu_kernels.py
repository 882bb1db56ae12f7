"""Finds an operator's CPU and meta kernels, and supplies replacements where torch has no suitable ones."""

import re
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch._decomp import decomposition_table
from torch._prims_common import suggest_memory_format

from . import attention, sync_batch_norm
from .calls import Call, leaves

# GPUs accumulate these in float32 and keep their statistics in it.
IN_FLOAT32 = re.compile(r"^(add|b|badd?b|_grouped_)?mm$|(layer|group|rms)_norm|softmax|convolution|attention")
# These work in place, and torch has no meta kernels for them.
WITHOUT_RESULT = ("_amp_", "_fused_sgd_", "_fused_adagrad_")
aten = torch.ops.aten


def _product_in_type(op: Any, added: Tensor, a: Tensor, b: Tensor, dtype: torch.dtype, **factors: Any) -> Any:
    return op(added.to(dtype), a.to(dtype), b.to(dtype), **factors)


def _lstm_cell(given: Tensor, hidden: Tensor, cell: Tensor, *biases: Tensor | None) -> tuple[Tensor, ...]:
    i, f, g, o = sum((bias for bias in biases if bias is not None), given + hidden).chunk(4, 1)
    i, f, g, o = i.sigmoid(), f.sigmoid(), g.tanh(), o.sigmoid()
    after = f * cell + i * g
    return o * after.tanh(), after, torch.cat([i, f, g, o], 1)


def _lstm_cell_backward(
    d_hidden: Tensor | None, d_cell: Tensor | None, cell: Tensor, after: Tensor, gates: Tensor, bias: bool
) -> tuple[Tensor | None, ...]:
    i, f, g, o = gates.chunk(4, 1)
    d_hidden, d_cell = (torch.zeros_like(cell) if d is None else d for d in (d_hidden, d_cell))
    d = d_cell + d_hidden * o * (1 - after.tanh() ** 2)
    parts = [d * g * i * (1 - i), d * cell * f * (1 - f), d * i * (1 - g * g)]
    d_gates = torch.cat([*parts, d_hidden * after.tanh() * o * (1 - o)], 1)
    return d_gates, d * f, d_gates.sum(0) if bias else None


def _gru_cell(
    given: Tensor,
    hidden: Tensor,
    state: Tensor,
    bias: Tensor | None = None,
    hidden_bias: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    x = (given if bias is None else given + bias).chunk(3, 1)
    h = (hidden if hidden_bias is None else hidden + hidden_bias).chunk(3, 1)
    r, z = (x[0] + h[0]).sigmoid(), (x[1] + h[1]).sigmoid()
    n = (x[2] + r * h[2]).tanh()
    return n + z * (state - n), torch.cat([r, z, n, state, h[2]], 1)


def _gru_cell_backward(d: Tensor, saved: Tensor, bias: bool) -> tuple[Tensor | None, ...]:
    r, z, n, state, h = saved.chunk(5, 1)
    d_n = d * (1 - z) * (1 - n * n)
    shared = [d_n * h * r * (1 - r), d * (state - n) * z * (1 - z)]
    gates = torch.cat([*shared, d_n], 1), torch.cat([*shared, d_n * r], 1)
    return *gates, d * z, *(gate.sum(0) if bias else None for gate in gates)


# These give the shapes too.
WITH_SHAPES: dict[Any, Callable[..., Any]] = {
    **sync_batch_norm.KERNELS,
    aten.addmm.dtype: partial(_product_in_type, aten.addmm),
    aten.baddbmm.dtype: partial(_product_in_type, aten.baddbmm),
    aten._thnn_fused_lstm_cell.default: _lstm_cell,
    aten._thnn_fused_lstm_cell_backward_impl.default: _lstm_cell_backward,
    aten._thnn_fused_gru_cell.default: _gru_cell,
    aten._thnn_fused_gru_cell_backward.default: _gru_cell_backward,
}
REPLACED: dict[Any, Callable[..., Any]] = {
    **WITH_SHAPES,
    aten._softmax.default: lambda x, dim, _: x.softmax(dim),
    aten._log_softmax.default: lambda x, dim, _: x.log_softmax(dim),
    aten._softmax_backward_data.default: lambda d, y, dim, _: y * (d - (d * y).sum(dim, keepdim=True)),
    aten._log_softmax_backward_data.default: lambda d, y, dim, _: d - y.exp() * d.sum(dim, keepdim=True),
    aten.histc.default: lambda x, *rest: aten.histc(x.double(), *rest).to(x.dtype),
    aten.mm.dtype: lambda a, b, _: a @ b,
    aten.bmm.dtype: lambda a, b, _: a @ b,
    aten._grouped_mm.default: lambda a, b, offsets=None, *_: aten._grouped_mm(a, b, offsets),
    aten._scaled_dot_product_flash_attention.default: attention.flash,
    aten._scaled_dot_product_flash_attention_backward.default: attention.flash_backward,
    aten._scaled_dot_product_efficient_attention.default: attention.efficient,
    aten._scaled_dot_product_efficient_attention_backward.default: attention.efficient_backward,
}


def cpu_kernel(op: Any) -> Callable[..., Any] | None:
    """Return a function that computes ``op`` on the CPU, or None. Its results may have a wider type."""
    native = torch._C._dispatch_has_computed_kernel_for_dispatch_key(op.name(), "CPU")
    function = REPLACED.get(op) or (op if native else decomposition_table.get(op))
    if function is None or op._schema.is_mutable or not IN_FLOAT32.search(op._opname):
        return function
    return lambda *args, **kwargs: Call(args, kwargs).on("cpu", _widened).apply(function)


def meta_kernel(op: Any) -> Callable[..., Any]:
    """Return a function that gives the shapes and types of the results of ``op``, from meta tensors."""
    if op._opname.startswith(WITHOUT_RESULT) and op._schema.is_mutable:
        return lambda *args, **kwargs: None
    if op is aten.convolution.default:
        return _convolution_shape
    if op is aten._grouped_mm.default:
        return _grouped_product_shape
    if functional := _without_out(op):
        return partial(_resize_outs, op, functional)
    kernel: Callable[..., Any] = WITH_SHAPES.get(op, op)
    return kernel


def _convolution_shape(given: Tensor, weight: Tensor, *options: Any) -> Tensor:
    """Return a convolution's meta result, channels last if the input or the weight is, as with cuDNN."""
    result: Tensor = aten.convolution.default(given, weight, *options)
    formats = {suggest_memory_format(given), suggest_memory_format(weight)} - {torch.contiguous_format}
    return result.contiguous(memory_format=formats.pop()) if formats else result


def _grouped_product_shape(a: Tensor, b: Tensor, offsets: Tensor | None = None, *_: Any) -> Tensor:
    """Return the meta result of a grouped matmul. CUDA accepts three dtypes but torch's meta kernel only
    bfloat16, so the shape is inferred in bfloat16."""

    def retyped(tensor: Tensor, dtype: torch.dtype) -> Tensor:
        return tensor.new_empty_strided(tensor.shape, tensor.stride(), dtype=dtype)

    return retyped(aten._grouped_mm(retyped(a, torch.bfloat16), retyped(b, torch.bfloat16), offsets), a.dtype)


def _without_out(op: Any) -> Any:
    """Return the overload of ``op`` that has the same inputs and no ``out`` arguments, or None."""
    inputs = [(each.name, each.type) for each in op._schema.arguments if not each.is_out]
    others = (getattr(op.overloadpacket, name) for name in op.overloadpacket.overloads())
    alike = (other for other in others if [(a.name, a.type) for a in other._schema.arguments] == inputs)
    return next((other for other in alike if other is not op), None)


def _resize_outs(op: Any, functional: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Run the meta kernel of ``op``. If it has none, resize the ``out`` arguments, which Inductor always
    passes, to the shapes that the overload ``functional`` returns."""
    try:
        return op(*args, **kwargs)
    except RuntimeError as error:
        if type(error) is RuntimeError:  # the dispatcher reports a missing kernel with a subclass
            raise
    outs = [kwargs.pop(each.name) for each in op._schema.arguments if each.is_out]
    for out, result in zip(leaves(outs), leaves(functional(*args, **kwargs)), strict=True):
        if out.shape != result.shape:
            out.resize_(result.shape)
    return outs


def _widened(tensor: Tensor) -> Tensor:
    return tensor.float() if tensor.dtype in (torch.float16, torch.bfloat16) else tensor

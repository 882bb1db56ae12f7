"""CPU versions of the operators of ``SyncBatchNorm``, which only CUDA has. Channels are dimension 1."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor


def _rows(x: Tensor) -> Tensor:
    """Return ``x`` with its channels last, in at least float32."""
    return x.movedim(1, -1).to(torch.promote_types(x.dtype, torch.float32))


def _statistics(x: Tensor, eps: float) -> tuple[Tensor, Tensor]:
    variance, mean = torch.var_mean(_rows(x).flatten(0, -2), 0, correction=0)
    return mean, (variance + eps).rsqrt()


def _combined(*args: Any) -> tuple[Tensor, Tensor]:
    _, means, inverse_stds, running_mean, running_variance, momentum, eps, counts = args
    counts = counts.to(means.dtype)
    total = counts.sum()
    mean = counts @ means / total
    variance = counts @ (inverse_stds**-2 - eps + (means - mean) ** 2) / total
    for running, value in ((running_mean, mean), (running_variance, variance * total / (total - 1))):
        if running is not None:
            running.lerp_(value.to(running.dtype), momentum)
    return mean, (variance + eps).rsqrt()


def _normalized(*args: Any) -> Any:
    x, weight, bias, mean, inverse_std, _ = args
    rows = (_rows(x) - mean) * inverse_std * (1 if weight is None else weight) + (0 if bias is None else bias)
    return rows.movedim(-1, 1).to(x.dtype)


def _gradient_sums(d: Tensor, x: Tensor, mean: Tensor, inverse_std: Tensor, *_: Any) -> tuple[Tensor, ...]:
    plain, centred = (rows.flatten(0, -2).sum(0) for rows in (_rows(d), _rows(d) * (_rows(x) - mean)))
    return plain, centred, centred * inverse_std, plain


def _input_gradient(*args: Any) -> Any:
    d, x, mean, inverse_std, weight, plain, centred, counts = args
    rows = _rows(d) - (plain + (_rows(x) - mean) * inverse_std**2 * centred) / counts.sum()
    return (rows * inverse_std * (1 if weight is None else weight)).movedim(-1, 1).to(x.dtype)


KERNELS: dict[Any, Callable[..., Any]] = {
    torch.ops.aten.batch_norm_stats.default: _statistics,
    torch.ops.aten.batch_norm_gather_stats_with_counts.default: _combined,
    torch.ops.aten.batch_norm_elemt.default: _normalized,
    torch.ops.aten.batch_norm_backward_reduce.default: _gradient_sums,
    torch.ops.aten.batch_norm_backward_elemt.default: _input_gradient,
}

"""The stand-in runs no kernel of torch. This pytest plugin computes on the host those that the suites use."""

import warnings

import torch

KERNELS = {
    "fill_.Scalar": lambda x, value: x.copy_(torch.full(x.shape, value, dtype=x.dtype)),
    "equal": lambda x, y: x.cpu().equal(y.cpu()),
    "eq.Scalar": lambda x, value: x.cpu() == value,
    "ne.Tensor": lambda x, y: x.cpu() != y.cpu(),
}
library = torch.library.Library("aten", "IMPL")
with warnings.catch_warnings(action="ignore"):
    for name, kernel in KERNELS.items():
        library.impl(name, kernel, "CUDA")


def copy_(into, source, non_blocking=False, copy=torch.Tensor.copy_):
    """A copy between types is a kernel too. One within a type is the driver's, which the stand-in does."""
    if into.is_cuda and source.is_cuda and into.dtype != source.dtype:
        source = source.cpu().to(into.dtype)
    return copy(into, source, non_blocking)


torch.Tensor.copy_ = copy_
torch.Tensor.bfloat16 = lambda x: torch.empty_like(x, dtype=torch.bfloat16).copy_(x)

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

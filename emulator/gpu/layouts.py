"""What the mock needs to know about a tensor, apart from its address. Equal layouts share one object."""

from functools import lru_cache

import msgspec
import torch
from torch import Tensor, empty_strided

MAX_LAYOUTS = 1 << 16


class Layout(msgspec.Struct, eq=False, gc=False):
    """Holds a tensor's shape, strides, type and device, and what follows from them.

    It is hashed and compared by identity, which makes it a cheap key. So get it from ``layout_of``.

    span_bytes:  from its first element to the end of its last
    is_inexact:  whether it holds floating-point or complex numbers
    """

    shape: torch.Size
    strides: tuple[int, ...]
    dtype: torch.dtype
    device: torch.device
    is_cuda: bool
    is_inexact: bool
    item_bytes: int
    nbytes: int
    span_bytes: int

    def empty(self) -> Tensor:
        return empty_strided(self.shape, self.strides, dtype=self.dtype, device=self.device)

    def on(self, device: torch.device | str) -> Layout:
        return _layout(self.shape, self.strides, self.dtype, torch.device(device))


def layout_of(tensor: Tensor) -> Layout:
    return _layout(tensor.shape, tensor.stride(), tensor.dtype, tensor.device)


@lru_cache(MAX_LAYOUTS)
def _layout(shape: torch.Size, strides: tuple[int, ...], dtype: torch.dtype, device: torch.device) -> Layout:
    last = sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))
    is_inexact = dtype.is_floating_point or dtype.is_complex
    sizes = dtype.itemsize, shape.numel() * dtype.itemsize, (last + 1) * dtype.itemsize
    return Layout(shape, strides, dtype, device, device.type == "cuda", is_inexact, *sizes)

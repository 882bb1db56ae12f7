"""The boundary between the script's tensors and mocked modules: inputs lose their values, outputs are zeros.

The checksum of the real inputs determines the mocked gradients. Outputs are real tensors, so the script's
loss, ``item()`` and ``backward()`` work as usual.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor


class Boundary:
    """Converts a mocked model's inputs and outputs, and remembers the inputs for the backward pass.

    seed:      the checksum of the input batch whose backward pass is running
    rows:      the number of samples in that batch
    backward:  called when a backward pass enters the model
    """

    def __init__(self) -> None:
        self.seed = self.rows = 0
        self.backward: Callable[[], object] = _nothing

    def enter(self, leaves: Sequence[Any]) -> tuple[list[Any], int, int]:
        """Return the inputs as meta tensors, a checksum of their values, and the batch size."""
        tensors = [leaf for leaf in leaves if isinstance(leaf, Tensor) and not leaf.is_meta]
        seed = 0
        for tensor in tensors:
            seed = zlib.crc32(tensor.detach().contiguous().reshape(-1).view(torch.uint8).numpy().data, seed)
        rows = next((tensor.shape[0] for tensor in tensors if tensor.ndim), 1)
        to_meta: Any = _In.apply
        return [to_meta(leaf) if isinstance(leaf, Tensor) else leaf for leaf in leaves], seed, rows

    def leave(self, leaf: Any, seed: int, rows: int) -> Any:
        """Return CPU zeros of the shape of the output ``leaf``. Anything but a tensor is returned as it
        is."""
        to_zeros: Any = _Out.apply
        return to_zeros(leaf, self, seed, rows) if isinstance(leaf, Tensor) else leaf


class _In(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, tensor: Tensor) -> Tensor:
        return tensor.to("meta", copy=True)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return torch.zeros(gradient.shape, dtype=gradient.dtype)


class _Out(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, tensor: Tensor, boundary: Boundary, seed: int, rows: int) -> Tensor:
        ctx.boundary, ctx.seed, ctx.rows = boundary, seed, rows
        return torch.zeros(tensor.shape, dtype=tensor.dtype)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None, None]:
        ctx.boundary.seed, ctx.boundary.rows = ctx.seed, ctx.rows
        ctx.boundary.backward()
        return gradient.to("meta"), None, None, None


def _nothing() -> None:
    """Do nothing. This is the default of ``Boundary.backward``."""

"""Makes a CPU's kernels round differently each time, as those of a GPU do that add up in any order."""

import os
import sys
from typing import Any, Final

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

# They only move or make values, so they are exact on any device.
EXACT: Final = ("_to_copy", "clone", "cat", "stack", "embedding", "index", "where", "scalar_tensor")
LAST_BITS: Final = 2.0**-22  # of float32, in which kernels for bfloat16 add up too


class NoisyKernels(TorchDispatchMode):
    """Changes each result of a kernel by up to two units in the last place of float32, before it is rounded
    to its own type. The draws differ from process to process and leave the global generator alone."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._generator = torch.Generator().manual_seed(int.from_bytes(os.urandom(7), "little"))

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if type(result) is not Tensor or not result.is_floating_point() or not _computes(func, args):
            return result
        if _is_the_runtimes():
            return result
        draws = torch.rand(result.shape, generator=self._generator, device="cpu").to(result.device) * 2 - 1
        if result.dtype == torch.float32:
            return result.mul_(1 + LAST_BITS * draws)
        # With fewer bits, a sum that lies near a rounding boundary falls on its other side. Real kernels do
        # that to one element in thousands; one in 16 is harsher, and reaches these small tensors.
        last_place = torch.finfo(result.dtype).eps
        return result.copy_(result.float() * (1 + last_place * draws.sign() * (draws.abs() < 1 / 16)))


def _is_the_runtimes() -> bool:
    """Return whether the runtime has called the kernel for itself. Its guards compare two norms of a tensor,
    which are equal on a GPU too."""
    frame = sys._getframe(2)
    while frame.f_back and (name := frame.f_globals.get("__name__", "")).startswith("torch."):
        if name.startswith("torch.autograd"):  # a kernel of the backward pass
            return False
        frame = frame.f_back
    return bool(frame.f_globals.get("__name__", "").startswith("ftruntime."))


def _computes(func: Any, args: Any) -> bool:
    """Return whether ``func`` computes a new tensor from the values of others."""
    name = func.overloadpacket.__name__
    makes_one = name in EXACT or name.startswith("new_") or name.endswith(("_like", "_view"))
    is_alias = any(result.alias_info for result in func._schema.returns)
    return bool(args) and isinstance(args[0], Tensor) and not (makes_one or is_alias)

"""Replaces the CUDA extension of flash-attn 2, so that its Python package runs on mock GPUs.

The kernels are skipped at any size. Their results have the right shapes, memory and time.
"""

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec
from typing import Any

import torch
from torch import Tensor

from .attention import FLASH_HEAD_SIZE
from .cuda_module import refused, replace
from .machine import Machine, PlainTorch
from .timing.work import attention
from .triton_kernels import skip_kernel
from .workloads import HOW_PACKED, attention_flops, attention_kind, unpacked

MODULE = "flash_attn_2_cuda"


def provide_flash_kernels(machine: Machine) -> None:
    """Make ``import flash_attn_2_cuda`` give the stand-ins, whether or not the real module is installed."""
    kernels = _Kernels(machine)
    sys.modules[MODULE] = module = module_from_spec(ModuleSpec(MODULE, None))
    replace(module, **{name: getattr(kernels, name) for name in ("fwd", "bwd", "varlen_fwd", "varlen_bwd")})
    replace(module, fwd_kvcache=refused("flash_attn_with_kvcache"))


def skip_attention(
    machine: Machine,
    kind: str,
    tensors: tuple[Sequence[Tensor], Sequence[Tensor]],
    shape: tuple[Sequence[int], int],
    causal: bool,
    share: float | None = None,
) -> None:
    """Queue an attention kernel that computes nothing and fills its outputs with placeholder values.

    ``tensors`` is (inputs, outputs). ``shape`` is ((batch, heads, query length, head size), number of keys).
    ``share`` is the fraction of the scores that a block mask visits, if it is known.
    """
    read, written = tensors
    if kind == "flex" and causal and share is None:
        machine.substitute("FlexAttention", "a mask of unknown sparsity was timed as a causal one")
    sparse = min(1, 2 * share) if share is not None else 1  # MFU counts a causal mask as none
    with machine.lock, PlainTorch():
        accesses = [machine.access(t) for t in read] + [machine.access(t, True) for t in written]
        backward = kind.endswith("backward")
        machine.count_flops(round(sparse * attention_flops(*shape, backward)))
        timed_as = attention_kind(kind.removesuffix("_backward"), read[0], backward)
        skip_kernel(machine, kind, accesses, attention(kind, timed_as, *shape, causal, share))


class _Kernels:
    """Replaces the functions of flash-attn's compiled module, which get their arguments by position."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine

    def fwd(self, q: Tensor, k: Tensor, v: Tensor, *options: Any) -> list[Tensor]:
        causal, window = options[4:6]
        return self._forward((q, k, v), (len(q), q.size(2), q.size(1)), len(q), q.size(1), causal, window)

    def varlen_fwd(self, q: Tensor, k: Tensor, v: Tensor, *options: Any) -> list[Tensor]:
        causal, window = options[12:14]
        return self._forward((q, k, v), (q.size(1), len(q)), len(options[1]) - 1, options[7], causal, window)

    def bwd(self, *args: Any) -> list[Tensor]:
        return self._backward(args, len(args[0]), args[0].size(1), *args[12:14])

    def varlen_bwd(self, *args: Any) -> list[Tensor]:
        return self._backward(args, len(args[9]) - 1, args[12], *args[17:19])

    def _forward(self, qkv: tuple[Tensor, ...], rows: tuple[int, ...], *packing: Any) -> list[Tensor]:
        q, k, v = qkv
        if self._machine.model.before_ampere:
            raise RuntimeError(f"FlashAttention needs Ampere or newer, not a {self._machine.model.name}")
        if not q.dtype == k.dtype == v.dtype or q.dtype not in (torch.float16, torch.bfloat16):
            found = f"{q.dtype}, {k.dtype} and {v.dtype}"
            raise RuntimeError(f"FlashAttention only supports fp16 and bf16 in one type, but got {found}")
        if q.size(-1) > FLASH_HEAD_SIZE or q.size(-2) % k.size(-2) or k.shape != v.shape:
            raise RuntimeError(f"FlashAttention cannot take the shapes {[list(t.shape) for t in qkv]}")
        made = [torch.empty_like(q), q.new_empty(rows, dtype=torch.float32)]
        self._skip("flash", (qkv, made), *packing)
        return [*made, q.new_empty(0), q.new_zeros(2, dtype=torch.int64)]

    def _backward(self, args: tuple[Any, ...], *packing: Any) -> list[Tensor]:
        made = [*args[6:9], torch.empty_like(args[5])]
        self._skip("flash_backward", ([*args[1:6], args[0]], made), *packing)
        return made

    def _skip(self, kind: str, tensors: tuple[Sequence[Tensor], Sequence[Tensor]], *packing: Any) -> None:
        """Queue an attention kernel that is timed but not computed. ``packing`` is (number of sequences,
        longest sequence, causal, window size)."""
        q, k = tensors[0][:2]
        shape, keys, causal = unpacked(q, k, *packing)
        self._machine.substitute("flash-attn", f"skipped; {HOW_PACKED}")
        skip_attention(self._machine, kind, tensors, (shape, keys), causal)

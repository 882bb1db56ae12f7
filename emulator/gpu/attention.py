"""Chooses the fused attention kernel on mock GPUs, and implements the two CUDA-only kernels on the CPU.

Unfused attention would keep a matrix of scores for the backward pass, and overstate memory many times.
"""

import math
from functools import cache
from typing import Any

import torch
from torch import Tensor

aten = torch.ops.aten
FLASH_HEAD_SIZE = 256


def scaled_dot_product(
    q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None = None, dropout: float = 0.0, causal: bool = False,
    *, scale: float | None = None, enable_gqa: bool = False,
) -> Any:  # fmt: skip
    """Choose and run a kernel as ``aten::scaled_dot_product_attention`` does. Flash replaces cuDNN."""
    _check(q, k, v, mask)
    if mask is not None and mask.dtype == torch.bool:
        mask = torch.zeros_like(mask, dtype=q.dtype).masked_fill_(~mask, -math.inf)
    c = torch._C
    fused = c._get_flash_sdp_enabled() or c._get_mem_efficient_sdp_enabled() or c._get_cudnn_sdp_enabled()
    fits = q.ndim == k.ndim == v.ndim == 4 and len(q) == len(k) and k.shape[:2] == v.shape[:2]
    fits = fits and (not q.size(1) % max(1, k.size(1)) if enable_gqa else q.size(1) == k.size(1))
    if _before_ampere() and (q.dtype == torch.bfloat16 or (fits and q.size(1) != k.size(1))):
        fused = False  # The memory-efficient kernel, the only one there, takes neither.
    if not (fused and fits and q.dtype == k.dtype == v.dtype != torch.float64):
        unfused = aten._scaled_dot_product_attention_math
        return unfused(q, k, v, mask, dropout, causal, scale=scale, enable_gqa=enable_gqa)[0]
    if _suits_flash(q, v, mask):
        return aten._scaled_dot_product_flash_attention(q, k, v, dropout, causal, scale=scale)[0]
    k, v = for_each_head(k, q), for_each_head(v, q)
    mask = None if mask is None else mask.expand(*q.shape[:3], k.size(2))
    return aten._scaled_dot_product_efficient_attention(q, k, v, mask, True, dropout, causal, scale=scale)[0]


def _suits_flash(q: Tensor, v: Tensor, mask: Tensor | None) -> bool:
    sized = q.itemsize == 2 and q.size(-1) == v.size(-1) <= FLASH_HEAD_SIZE
    return mask is None and sized and not _before_ampere()


@cache
def _before_ampere() -> bool:
    return torch.cuda.get_device_capability() < (8, 0)


def can_use_flash(call: Any, debug: bool = False) -> bool:
    """Return whether FlashAttention supports this call on nested (jagged) CUDA tensors. For such tensors,
    torch chooses the kernel in Python, and calls this function to decide."""
    return bool(call.query.is_nested and call.query.is_cuda) and _suits_flash(
        call.query, call.value, call.attn_mask
    )


def _check(q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None) -> None:
    """Raise RuntimeError for types and shapes that attention refuses, or if no enabled kernel takes them."""
    if not q.dtype == k.dtype == v.dtype:
        found = f"{q.dtype}, {k.dtype} and {v.dtype}"
        raise RuntimeError(f"Expected query, key, and value to have the same dtype, but got {found}")
    if mask is not None and mask.dtype not in (torch.bool, torch.float32, q.dtype):
        raise RuntimeError(f"Expected attn_mask dtype to be bool, float or {q.dtype}, but got {mask.dtype}")
    if not q.is_floating_point():
        raise RuntimeError(
            f"Expected query, key, and value to have a floating-point dtype, but got {q.dtype}"
        )
    if q.size(-1) != k.size(-1) or k.size(-2) != v.size(-2):
        found = f"{list(q.shape)}, {list(k.shape)} and {list(v.shape)}"
        raise RuntimeError(f"Expected key to have query's head size and value's length, but got {found}")
    c = torch._C
    efficient = c._get_mem_efficient_sdp_enabled() and q.dtype != torch.float64
    in_16_bits = c._get_cudnn_sdp_enabled() or (c._get_flash_sdp_enabled() and mask is None)
    if _before_ampere():
        efficient, in_16_bits = efficient and q.dtype != torch.bfloat16, False
    if not (c._get_math_sdp_enabled() or efficient or (in_16_bits and q.itemsize == 2)):
        masked = "" if mask is None else " with a mask"
        raise RuntimeError(f"No available kernel for attention in {q.dtype}{masked}: enable another back end")


def for_each_head(grouped: Tensor, q: Tensor) -> Tensor:
    copies = q.size(1) // grouped.size(1)
    return grouped if copies == 1 else grouped.repeat_interleave(copies, 1)


class _Attention:
    """Computes one attention call on the CPU. ``seed`` gives forward and backward the same dropout mask."""

    def __init__(
        self, qkv: tuple[Tensor, ...], bias: Tensor | None, dropout: float, causal: bool, scale: float | None,
        seed: Tensor,
    ) -> None:  # fmt: skip
        self.q, self.k, self.v = (for_each_head(tensor, qkv[0]) for tensor in qkv)
        self.groups = qkv[1].size(1)
        self.scale = self.q.size(3) ** -0.5 if scale is None else scale
        scores = self.q @ self.k.mT * self.scale + (0 if bias is None else bias)
        if causal:
            scores.masked_fill_(torch.ones(scores.shape[2:], dtype=torch.bool).triu(1), -math.inf)
        self.scores = scores
        self.kept: Tensor | int = 1
        if dropout:
            generator = torch.Generator().manual_seed(int(seed.flatten()[0]))
            self.kept = (torch.rand(scores.shape, generator=generator) >= dropout) / max(1 - dropout, 1e-9)

    def _weights(self, log_sum: Tensor) -> Tensor:
        return (self.scores - log_sum.masked_fill(log_sum == -math.inf, 0)[..., None]).exp()

    def forward(self) -> tuple[Tensor, Tensor]:
        log_sum = self.scores.logsumexp(3)
        return self._weights(log_sum) * self.kept @ self.v, log_sum

    def backward(self, d_out: Tensor, out: Tensor, log_sum: Tensor) -> tuple[Tensor, ...]:
        weights = self._weights(log_sum[..., : self.q.size(2)])
        d_scores = weights * (d_out @ self.v.mT * self.kept - (d_out * out).sum(3, keepdim=True))
        d_k, d_v = d_scores.mT @ self.q * self.scale, (weights * self.kept).mT @ d_out
        d_k, d_v = (d.reshape(len(d), self.groups, -1, *d.shape[2:]).sum(2) for d in (d_k, d_v))
        return d_scores @ self.k * self.scale, d_k, d_v, d_scores


def flash(
    q: Tensor, k: Tensor, v: Tensor, dropout: float = 0.0, causal: bool = False, *, scale: float | None = None
) -> tuple[Tensor | None, ...]:
    seed = torch.randint(1 << 31, (2,))
    return *_Attention((q, k, v), None, dropout, causal, scale, seed).forward(), None, None, None, None, seed


def flash_backward(*args: Any, scale: float | None = None) -> tuple[Tensor, ...]:
    d_out, q, k, v, out, log_sum, *_, dropout, causal, seed, _ = args
    return _Attention((q, k, v), None, dropout, causal, scale, seed).backward(d_out, out, log_sum)[:3]


def efficient(
    q: Tensor, k: Tensor, v: Tensor, bias: Tensor | None, _: bool, dropout: float = 0.0, causal: bool = False,
    *, scale: float | None = None,
) -> tuple[Tensor, ...]:  # fmt: skip
    seed = torch.randint(1 << 31, ())
    out, log_sum = _Attention((q, k, v), bias, dropout, causal, scale, seed).forward()
    return out, torch.nn.functional.pad(log_sum, (0, -q.size(2) % 32)), seed


def efficient_backward(*args: Any, scale: float | None = None) -> tuple[Tensor, ...]:
    d_out, q, k, v, bias, out, log_sum, seed, _, dropout, _, *causal = args
    return _Attention((q, k, v), bias, dropout, any(causal), scale, seed).backward(d_out, out, log_sum)

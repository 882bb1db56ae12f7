"""Describes the calls of torch's operators as the work whose duration ``emulator.timing`` predicts."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from ..timing.work import PRODUCT_KINDS, Work, attention, product
from .models import Model

PRODUCTS = re.compile(r"(add|b|badd?b|_scaled_|_int_)?mm(_v2)?$|_addmm_activation")
GROUPED_PRODUCTS = re.compile(r"_(scaled_)?grouped_mm")
PACKED_ATTENTION = re.compile(r"_(?:flash|efficient)_attention_(forward|backward)")
# These touch only the selected elements of their first argument.
SELECTS = re.compile(r"(index|index_select|gather|take|nll_loss(2d)?_forward|_embedding_bag.*)$")
UPDATES_SELECTED = re.compile(r"(_index_put_impl|index_add|index_copy|scatter|scatter_add|scatter_reduce)_$")
OVERWRITES = ("fill_", "zero_", "normal_", "uniform_", "bernoulli_", "copy_")
CUDNN_CAPABILITIES = (9, 10)  # on these, torch prefers cuDNN's attention to FlashAttention 2


def describe(
    name: str, named: dict[str, Any], read: Sequence[Tensor], written: Sequence[Tensor], flops: int
) -> tuple[Work, int]:
    """Return the work of a call, and the operations that MFU counts for it.

    ``named`` are the arguments by name, ``written`` includes the results, and ``flops`` is torch's own count
    for a convolution. Attention is given the kind of FlashAttention.
    """
    if "scaled_dot_product" in name:
        query = named["query"]
        backward = "backward" in name
        kind = "flash_backward" if backward else "flash"
        work = attention(name, kind, query.shape, named["key"].size(2), bool(named.get("is_causal")))
        return work, attention_flops(query.shape, named["key"].size(2), backward)
    if found := PACKED_ATTENTION.match(name):
        return _packed_attention(name, named, backward=found[1] == "backward")
    matrices = [t for key, t in named.items() if isinstance(t, Tensor) and t.ndim > 1 and key != "out"]
    if PRODUCTS.match(name):
        left, right = matrices[-2:] if "add" in name else matrices[:2]
        work = product(name, PRODUCT_KINDS[left.itemsize], left.shape, right.shape, left.itemsize)
        return work, 2 * left.numel() * right.size(-1)
    moved = moved_bytes(name, read, written)
    if GROUPED_PRODUCTS.match(name):
        left, right = matrices[:2]
        flops = (
            2 * left.shape[-2:].numel() * right.size(-1) * (len(left) if left.ndim == right.ndim == 3 else 1)
        )
        return Work(name, PRODUCT_KINDS[left.itemsize], flops, moved), flops
    if flops:  # cuDNN computes float32 as TF32, at half the rate of 16 bits
        return Work(name, "convolution", flops * max(1, read[0].itemsize // 2), moved), flops
    return memory_work(name, read, written, moved), 0


def _packed_attention(name: str, named: dict[str, Any], backward: bool) -> tuple[Work, int]:
    """Describe the kernels behind ``varlen_attn``. Packed sequences are timed as if they had one length."""
    q = named["query"]
    starts = named.get("cum_seq_q", named.get("cu_seqlens_q"))
    sequences = max(1, len(starts) - 1 if starts is not None and starts.numel() else len(q))
    length, keys = (t.shape[:-2].numel() // sequences for t in (q, named["key"]))
    shape = sequences, q.size(-2), length, q.size(-1)
    causal = bool(named.get("is_causal", named.get("custom_mask_type")))
    work = attention(name, "flash_backward" if backward else "flash", shape, keys, causal)
    return work, attention_flops(shape, keys, backward)


def attention_flops(query: Sequence[int], keys: int, backward: bool) -> int:
    """Count the operations of attention as MFU does: without its mask, and without recomputation."""
    return (8 if backward else 4) * math.prod(query) * keys


def as_configured(work: Work, model: Model) -> Work:
    """Return the work with the kernel that torch's current settings choose on this GPU."""
    if work.kind == "product_32" and torch.backends.cuda.matmul.fp32_precision == "tf32":
        return work._replace(kind="product_tf32")
    if work.name.startswith("_scaled_dot_product_flash") and model.capability[0] in CUDNN_CAPABILITIES:
        preferred = (
            os.getenv("TORCH_CUDNN_SDPA_DEPRIORITIZED") != "1" or not torch._C._get_flash_sdp_enabled()
        )
        if preferred and torch._C._get_cudnn_sdp_enabled():
            return work._replace(kind=work.kind.replace("flash", "cudnn"))
    return work


def moved_bytes(name: str, read: Sequence[Tensor], written: Sequence[Tensor]) -> int:
    """Return what a kernel reads and writes. An operator that works in place also reads what it writes."""
    read_bytes = [distinct_bytes(tensor) for tensor in read]
    written_bytes = sum(map(distinct_bytes, written))
    if SELECTS.match(name):
        return sum(read_bytes[1:]) + 2 * written_bytes
    if UPDATES_SELECTED.match(name):
        return 3 * sum(read_bytes)
    in_place = name.endswith("_") and name not in OVERWRITES
    return sum(read_bytes) + written_bytes * (2 if in_place else 1)


def memory_work(name: str, read: Sequence[Tensor], written: Sequence[Tensor], moved: int) -> Work:
    """Describe a kernel that memory limits. It is vectorized only if its tensors have one dense layout."""
    tensors = [tensor for tensor in (*read, *written) if tensor.ndim]
    elementwise = all(tensor.shape == tensors[0].shape for tensor in tensors)
    alike = all(t.stride() == tensors[0].stride() and t.dtype == tensors[0].dtype for t in tensors)
    dense = alike if elementwise else all(tensor.is_contiguous() for tensor in tensors)
    return Work(name, "memory" if dense else "strided", bytes=moved)


def distinct_bytes(tensor: Tensor) -> int:
    """Return the size of a tensor in which the elements of an expanded dimension count once."""
    size = tensor.itemsize
    for length, stride in zip(tensor.shape, tensor.stride(), strict=True):
        size *= length if stride else min(1, length)
    return size

"""Converts torch operator calls to ``Work`` (FLOPs and bytes), from which their duration is predicted."""

import math
import os
import re
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from .models import Model
from .timing.work import PRODUCT_KINDS, Work, attention, product

PRODUCTS = re.compile(r"(add|b|b?addb|_scaled_|_int_)?mm(_v2|_)?$|_addmm_activation")
GROUPED_PRODUCTS = re.compile(r"_(scaled_)?grouped_mm")
PACKED_ATTENTION = re.compile(r"_(?:flash|efficient)_attention_(forward|backward)")
HOW_PACKED = "packed sequences other than the longest were timed as equally long"
# These touch only the selected elements of their first argument.
SELECTS = re.compile(r"(index|index_select|gather|take|nll_loss(2d)?_forward)$")
BAGS = ("_embedding_bag", "_embedding_bag_forward_only")
UPDATES_SELECTED = re.compile(r"(_index_put_impl|index_add|index_copy|scatter|scatter_add|scatter_reduce)_$")
OVERWRITES = ("fill_", "zero_", "normal_", "uniform_", "bernoulli_", "copy_")
# These make one pass over their inputs for the statistics, and another for the result.
TWO_PASSES = re.compile(r"_?native_(batch|group)_norm|_batch_norm_with_update|batch_norm_backward")
# The operations of a factorization, for each of rows x columns x the smaller of the two. These are the orders
# of magnitude of LAPACK's algorithms; the last line takes all others.
FACTORIZATIONS = {
    re.compile(r"_?linalg_(eig|svd|pinv|lstsq|matrix_exp|polar|matrix_sqrth)"): 20,
    re.compile(r"_?linalg_(?!vector_norm|cross)|cholesky|geqrf|ormqr|triangular_solve"): 2,
}
# A radix sort makes one pass over its tensors for each byte of a key.
SORTS = re.compile(r"(sort|topk|kthvalue|(nan)?median|mode|randperm|isin|_unique2?|unique_dim)$")
# Scattered reads, atomic writes or serial loops limit these, so their bytes give only a guess of their time.
IRREGULAR = re.compile(r"searchsorted|bucketize|grid_sampler|_ctc_loss|_embedding_bag|multilabel|.*bicubic")
CACHED_READS = 4  # A pooling that reads each element more often is no longer limited by memory.
NAMED_LIKE_A_PRODUCT = re.compile(r"gemm|gemv|matmul|mm(_|$)|(^|_)linear($|_[a-z])|conv(?!ert)|att(entio)?n")
NARROWEST_GROUP = 32  # Tensor cores multiply so many channels at once, even if a group has fewer.
CUDNN_CAPABILITIES = (9, 10)  # on these, torch prefers cuDNN's attention to FlashAttention 2


def describe(
    name: str, named: dict[str, Any], read: Sequence[Tensor], written: Sequence[Tensor]
) -> tuple[Work, int]:
    """Return the ``Work`` from which an operator call's time is predicted, and its FLOPs for MFU.

    ``named`` are the arguments by name, and ``written`` includes the results. Settings such as TF32 are
    applied later, by ``as_configured``.
    """
    if "scaled_dot_product" in name:
        query = named["query"]
        backward = "backward" in name
        kind = attention_kind("efficient" if "efficient" in name else "flash", query, backward)
        # Half of the products have the head size of the query, and half that of the value.
        shape = *query.shape[:3], (query.size(3) + named["value"].size(3)) // 2
        work = attention(name, kind, shape, named["key"].size(2), bool(named.get("is_causal")))
        if (mask := named.get("attn_bias")) is not None:
            # Under this name it stays a guess on every GPU, because cuDNN's timings have no masks.
            work = work._replace(name="attention with a mask", bytes=work.bytes + distinct_bytes(mask))
        return work, attention_flops(shape, named["key"].size(2), backward)
    if found := PACKED_ATTENTION.match(name):
        return _packed_attention(name, named, backward=found[1] == "backward")
    matrices = [t for key, t in named.items() if isinstance(t, Tensor) and t.ndim > 1 and key != "out"]
    if PRODUCTS.match(name):  # The matrix that is added stands before the two factors.
        return _product(name, *(matrices[-2:] if "add" in name else matrices[:2]))
    moved = moved_bytes(name, read, written)
    if GROUPED_PRODUCTS.match(name):
        left, right = matrices[:2]
        flops = 2 * left.shape[-2:].numel() * right.size(-1)
        if left.ndim == right.ndim == 3:  # Otherwise offsets divide a matrix among the groups.
            flops *= len(left)
        return Work(name, PRODUCT_KINDS[left.itemsize], flops, moved), flops
    if name in ("convolution", "convolution_backward"):
        return _convolution(name, named, written, moved)
    return computing_work(name, named, read, written) or memory_work(name, read, written, moved), 0


def computing_work(
    name: str, named: dict[str, Any], read: Sequence[Tensor], written: Sequence[Tensor]
) -> Work | None:
    """Return the FLOPs and bytes of a kernel that is not memory-bound, such as a sort; otherwise None."""
    flops = _arithmetic(name, named, read, written)
    if flops or SORTS.match(name) or IRREGULAR.match(name):
        return Work(name, "arithmetic", flops, moved_bytes(name, read, written))
    return None


def _product(name: str, left: Tensor, right: Tensor) -> tuple[Work, int]:
    """Return the ``Work`` of a matmul and its FLOPs for MFU. A complex matmul counts as four real ones."""
    repeats = 4 if left.is_complex() else 1
    kind = PRODUCT_KINDS[left.dtype.to_real().itemsize]
    work = product(name, kind, left.shape, right.shape, left.itemsize)
    return work._replace(flops=repeats * work.flops), repeats * 2 * left.numel() * right.size(-1)


def _convolution(name: str, named: dict[str, Any], written: Sequence[Tensor], moved: int) -> tuple[Work, int]:
    """Estimate the cost of a convolution, or of its backward pass for the input, the weight or both."""
    given, weight = named["input"], named["weight"]
    output = named["grad_output"] if "grad_output" in named else written[0]
    passes = sum(named.get("output_mask", [True])[:2])
    places = (given if named["transposed"] else output).numel() // max(1, len(weight))
    flops = passes * 2 * places * weight.numel()
    moved = max(moved, passes * (given.nbytes + output.nbytes + weight.nbytes))
    if named["groups"] > 1 and weight.size(1) == 1:
        return Work(name, "depthwise", flops, moved), flops
    if given.ndim > 2 and given.stride(1) != 1:
        moved *= 3  # Tensor cores need the channels last, so cuDNN converts each tensor, both ways.
    if given.dtype.to_real().itemsize == 8:
        return Work(name, "product_64", flops, moved), flops
    executed = flops
    if named["groups"] > 1:
        executed *= max(1, NARROWEST_GROUP // max(1, weight.size(1)))
    kind = "convolution" if given.itemsize == 2 else "convolution_32"
    return Work(name, kind, executed, moved), flops


def _arithmetic(name: str, named: dict[str, Any], read: Sequence[Tensor], written: Sequence[Tensor]) -> int:
    largest = max((*read, *written), key=Tensor.numel, default=None)
    if largest is None or not largest.numel():
        return 0
    for pattern, factor in FACTORIZATIONS.items():
        if pattern.match(name) and largest.ndim > 1:
            return factor * largest.numel() * max(min(t.shape[-2:]) for t in (largest, *read) if t.ndim > 1)
    if name.startswith("_fft_"):
        return round(5 * largest.numel() * math.log2(1 + math.prod(largest.size(d) for d in named["dim"])))
    if name.startswith(("_cdist", "_pdist")):
        points: Tensor = named["x1"] if "x1" in named else named["self"]
        others: Tensor = named.get("x2", points)
        return 3 * max(points.numel() * others.size(-2), others.numel() * points.size(-2))
    if pooling := re.match(r"(?:max|avg)_pool(\d)d", name):
        sides = named["kernel_size"]
        window: int = math.prod(sides) if len(sides) > 1 else sides[0] ** int(pooling[1])
        reads = window * min(tensor.numel() for tensor in (*read, *written))
        return reads if reads > CACHED_READS * largest.numel() else 0
    if name == "_trilinear":  # nn.Bilinear: each weight meets each row
        return 2 * largest.numel() * len(read[0])
    return guessed_product_flops([*read, *written]) if NAMED_LIKE_A_PRODUCT.search(name) else 0


def guessed_product_flops(tensors: Sequence[Tensor]) -> int:
    """Estimate a matmul's FLOPs, assuming that the three largest ``tensors`` are its operands and result."""
    sizes = sorted((tensor.numel() for tensor in tensors), reverse=True)[:3]
    # They have m x k, k x n and m x n elements, so the root of the product is m x k x n.
    return 2 * math.isqrt(math.prod(sizes)) if len(sizes) == 3 else 0


def foreign_work(
    name: str, read: Sequence[Tensor], written: Sequence[Tensor], flops: int
) -> tuple[Work, int]:
    """Return the ``Work`` and FLOPs of a third-party operator. ``flops`` is its registered count, or 0."""
    if not flops and NAMED_LIKE_A_PRODUCT.search(name.partition("::")[2]):
        flops = guessed_product_flops([*read, *written])
    return Work(name, "triton", flops, moved_bytes(name, read, written)), flops


def attention_kind(kernel: str, query: Tensor, backward: bool) -> str:
    """Return the ``Work.kind`` of an attention kernel. In float32 all kernels count as the same kind."""
    return ("attention_32" if query.itemsize > 2 else kernel) + ("_backward" if backward else "")


def _packed_attention(name: str, named: dict[str, Any], backward: bool) -> tuple[Work, int]:
    """Return the ``Work`` and FLOPs of a variable-length attention kernel, as ``varlen_attn`` uses."""
    q = named["query"]
    starts = named.get("cum_seq_q", named.get("cu_seqlens_q"))
    sequences = max(1, len(starts) - 1 if starts is not None and starts.numel() else len(q))
    longest = named.get("max_q", named.get("max_seqlen_q")) or 0
    causal = bool(named.get("is_causal", named.get("custom_mask_type")))
    shape, keys, causal = unpacked(q, named["key"], sequences, longest, causal, named.get("window_size_left"))
    work = attention(name, attention_kind("flash", q, backward), shape, keys, causal)
    return work, attention_flops(shape, keys, backward)


def unpacked(
    q: Tensor, k: Tensor, sequences: int, longest: int, causal: bool, window: int | None
) -> tuple[Sequence[int], int, bool]:
    """Approximate a variable-length FlashAttention call by a fixed-length call with equally many scores.

    Returns the fixed-length call's query shape, its number of keys, and whether it is causal.
    """
    tokens, all_keys = (t.shape[:-2].numel() for t in (q, k))
    length = tokens // max(1, sequences)
    if length < longest < tokens:  # Scores grow with the square of a length, so the longest may have most.
        scores = longest**2 + (tokens - longest) ** 2 // (sequences - 1)
        sequences = round(tokens**2 / scores)
        length = math.isqrt(scores // sequences)
    shape = sequences, q.size(-2), length, q.size(-1)
    keys = length * all_keys // max(1, tokens)
    if window is not None and 0 <= window < keys // 2:
        return shape, window * (1 if causal else 2), False
    if causal and keys > length:  # FlashAttention aligns the last query with the last key.
        return shape, keys - length // 2, False
    return shape, keys, causal


def attention_flops(query: Sequence[int], keys: int, backward: bool) -> int:
    """Count the operations of attention as MFU does: without its mask, and without recomputation."""
    return (8 if backward else 4) * math.prod(query) * keys


def as_configured(work: Work, model: Model) -> Work:
    """Return ``work`` with the kernel kind, such as TF32, that torch's settings select on this GPU."""
    if model.before_ampere:
        return work._replace(kind="product_32") if work.kind == "convolution_32" else work
    if work.kind == "product_32" and torch.backends.cuda.matmul.fp32_precision == "tf32":
        return work._replace(kind="product_tf32")
    if work.kind == "convolution_32" and torch._C._get_fp32_precision_getter("cuda", "conv") != "tf32":
        return work._replace(kind="product_32")
    if work.name.startswith("_scaled_dot_product") and model.capability[0] in CUDNN_CAPABILITIES:
        preferred = (
            os.getenv("TORCH_CUDNN_SDPA_DEPRIORITIZED") != "1" or not torch._C._get_flash_sdp_enabled()
        )
        if preferred and torch._C._get_cudnn_sdp_enabled():
            return work._replace(kind=re.sub("flash|efficient", "cudnn", work.kind))
    return work


def moved_bytes(name: str, read: Sequence[Tensor], written: Sequence[Tensor]) -> int:
    """Return how many bytes a kernel reads and writes. An in-place operator also reads its output."""
    read_bytes = [distinct_bytes(tensor) for tensor in read]
    written_bytes = sum(map(distinct_bytes, written))
    if SELECTS.match(name):
        return sum(read_bytes[1:]) + 2 * written_bytes
    if name in BAGS:
        table, indices = read[:2]
        return indices.numel() * table.size(-1) * table.itemsize + written_bytes
    if SORTS.match(name):
        return (read or written)[0].itemsize * (sum(read_bytes) + written_bytes)
    if UPDATES_SELECTED.match(name):
        return 3 * sum(read_bytes)
    if TWO_PASSES.match(name):
        return 2 * sum(read_bytes) + written_bytes
    in_place = name.endswith("_") and name not in OVERWRITES
    return sum(read_bytes) + written_bytes * (2 if in_place else 1)


def memory_work(name: str, read: Sequence[Tensor], written: Sequence[Tensor], moved: int) -> Work:
    """Describe a memory-bound kernel. It counts as vectorized only if its tensors share a dense layout."""
    tensors = [tensor for tensor in (*read, *written) if tensor.ndim]
    elementwise = all(tensor.shape == tensors[0].shape for tensor in tensors)
    alike = all(t.stride() == tensors[0].stride() and t.dtype == tensors[0].dtype for t in tensors)
    dense = alike if elementwise else all(map(_is_dense, tensors))
    return Work(name, "memory" if dense else "strided", bytes=moved)


def _is_dense(tensor: Tensor) -> bool:
    return tensor.is_contiguous() or tensor.is_contiguous(memory_format=torch.channels_last)


def distinct_bytes(tensor: Tensor) -> int:
    """Return the size of a tensor in which the elements of an expanded dimension count once."""
    dimensions = zip(tensor.shape, tensor.stride(), strict=True)
    return tensor.itemsize * math.prod(length if stride else min(1, length) for length, stride in dimensions)

"""Describes one kernel or collective by the sizes that decide its duration, on any GPU."""

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

TILE = 128  # rows and columns of the result that one thread block computes
BACKWARD_ATTENTION = 2.5  # products of the backward kernel, which repeats one, for each of the forward kernel
PRODUCT_KINDS: Final = {1: "product_8", 2: "product_16", 4: "product_32", 8: "product_64"}  # by item size

# Each kind of work belongs to a family. Calibration and the interval scale whole families.
FAMILIES: Final = {
    "products": ("product_8", "product_16", "product_tf32", "product_32"),
    "attention": ("flash", "flash_backward", "cudnn", "cudnn_backward"),
    "memory": ("memory", "strided"),
    "collectives": ("all_reduce", "all_gather", "reduce_scatter", "all_to_all", "broadcast", "send"),
    "convolutions": ("convolution", "convolution_32", "depthwise"),
    "guessed": (
        *("flex", "flex_backward", "efficient", "efficient_backward"),
        *("attention_32", "attention_32_backward"),
        *("product_64", "triton", "arithmetic", "host_copy", "host_compute"),
    ),
}
FAMILY_OF: Final = {kind: family for family, kinds in FAMILIES.items() for kind in kinds}
# Outside the family "guessed", these kinds and kernels have assumed coefficients too.
UNFITTED_KINDS: Final = (*FAMILIES["convolutions"], "product_tf32", "product_32", "strided")
UNFITTED_NAMES: Final = re.compile(r"grouped_mm|batch_norm|group_norm|pool|upsample")


class Work(NamedTuple):
    """Describes one kernel or collective by the sizes that determine its duration.

    flops:     the floating-point operations that it executes, if it can be compute-bound
    bytes:     what a kernel reads and writes; for a collective, the size of the whole buffer
    scores:    the pairs of a query and a key that attention visits
    group:     names the communicator of a collective, or the sender and the receiver of a send
    ranks:     the size of that group
    per_host:  how many of its ranks share a host
    by_ftar:   whether an all-reduce runs on FTAR's ring, and not on NCCL's tree
    """

    name: str
    kind: str
    flops: int = 0
    bytes: int = 0
    scores: int = 0
    group: str = ""
    ranks: int = 1
    per_host: int = 1
    by_ftar: bool = False


def product(name: str, kind: str, left: Sequence[int], right: Sequence[int], item_bytes: int) -> Work:
    """Describe the product of two matrices, or of two batches of matrices, with the given shapes."""
    batch = left[0] if len(left) == 3 else 1
    rows, depth = left[-2:]
    columns = right[-1]
    flops = 2 * batch * _in_tiles(rows) * _in_tiles(columns) * depth
    return Work(name, kind, flops, batch * (rows * depth + depth * columns + rows * columns) * item_bytes)


def attention(
    name: str, kind: str, query: Sequence[int], keys: int, causal: bool, share: float | None = None
) -> Work:
    """Describe fused attention. ``query`` is the shape: batch, heads, length and head size.

    ``share`` is the fraction of the scores that a block mask visits, if it is known.
    """
    batch, heads, length, size = query
    scores = batch * heads * length * keys
    if share is not None:
        scores = round(share * scores)
    elif causal:  # the tiles on the diagonal are computed whole
        side = min(keys, length)  # Queries below this triangle see all keys.
        scores = min(scores, batch * heads * (side * (side + TILE) + 2 * (length - side) * keys) // 2)
    repeats = BACKWARD_ATTENTION if kind.endswith("backward") else 1
    item_bytes = 4 if kind.startswith("attention_32") else 2
    moved = item_bytes * 2 * batch * heads * size * (length + keys)
    return Work(name, kind, int(repeats * 4 * scores * size), int(repeats * moved), int(repeats * scores))


def _in_tiles(size: int) -> int:
    return size if size < TILE else -(-size // TILE) * TILE

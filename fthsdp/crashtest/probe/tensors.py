"""Summarises tensors and batches. Nothing here communicates, or draws from a global random generator."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any, Final

import numpy as np
import torch
import xxhash
from torch import Tensor

from ..records import SKETCH, Summary

CHUNK: Final = 1 << 22  # elements that are converted to float64 at a time
SMALL: Final = 1 << 12  # elements up to which all signs of a tensor are kept
DEPTH: Final = 6  # of containers that are searched for tensors


def tensors_in(content: Any, depth: int = DEPTH) -> Iterator[Tensor]:
    """Yield the tensors in nested lists, mappings and dataclasses."""
    if isinstance(content, Tensor):
        yield content
        return
    if isinstance(content, Mapping):
        content = [content[key] for key in sorted(content, key=str)]
    elif dataclasses.is_dataclass(content) and not isinstance(content, type):
        content = [getattr(content, field.name, None) for field in dataclasses.fields(content)]
    if depth and isinstance(content, list | tuple):
        for part in content:
            yield from tensors_in(part, depth - 1)


def row_digests(batch: Any) -> list[int]:
    """Return a digest of each sample: of its row in every tensor that is as long as the largest one."""
    tensors = [_on_host(tensor) for tensor in tensors_in(batch) if tensor.ndim and tensor.numel()]
    if not tensors:
        return []
    count = len(max(tensors, key=torch.numel))
    rows = [_bytes(tensor).reshape(count, -1) for tensor in tensors if len(tensor) == count]
    return [digest(row) for row in np.concatenate(rows, axis=1)]


def digest(content: Any) -> int:
    return xxhash.xxh3_64_intdigest(content) >> 1


def random_state_digest() -> int:
    return digest(torch.get_rng_state().numpy())


def summarise(value: Tensor | float) -> Summary:
    """Summarise a number, a tensor, or this rank's shard of a DTensor."""
    tensor = value if isinstance(value, Tensor) else torch.tensor(value, dtype=torch.float64, device="cpu")
    if _is_small_and_plain(tensor):
        array = tensor.detach().numpy().ravel()
        with np.errstate(all="ignore"):
            return Summary(digest(array), (array @ _signs_of_elements(tuple(tensor.shape))).tobytes())
    shard = _on_host(tensor)
    sketch = np.zeros(SKETCH)
    if shard.numel():
        real = torch.view_as_real(shard).sum(-1) if shard.is_complex() else shard
        signs, shards = _signs_of_shard(tensor)
        sketch = shards * _project(real.reshape([len(each) for each in signs]), signs)
    return Summary(digest(_bytes(shard)), sketch.tobytes())


def combined(summaries: list[Summary]) -> Summary:
    """Return one summary of tensors whose order is not known."""
    sketch = np.sum([np.frombuffer(each.sketch) for each in summaries], axis=0)
    return Summary(sum(each.digest for each in summaries) % 2**63, sketch.tobytes())


def _is_small_and_plain(tensor: Tensor) -> bool:
    """Return whether one product gives the sketch. A test's tensors mostly cost only the calls."""
    plain = type(tensor) in (Tensor, torch.nn.Parameter) and tensor.is_cpu and not tensor.is_sparse
    return plain and tensor.dtype is torch.float32 and 0 < tensor.numel() <= SMALL


def _on_host(tensor: Tensor) -> Tensor:
    """Return the values of a tensor, or of its local shard, as a plain dense tensor in host memory."""
    local: Any = tensor.detach()
    local = getattr(local, "_local_tensor", local)
    if type(local) is not Tensor and hasattr(local, "__tensor_flatten__"):  # a quantised subclass
        local = local.dequantize()
    host: Tensor = local.as_subclass(Tensor).cpu()
    return host.to_dense()


def _bytes(tensor: Tensor) -> Any:
    flat = tensor.reshape(-1)
    dense = flat if flat.stride() == (1,) else flat.clone(memory_format=torch.contiguous_format)
    return dense.view(torch.uint8).numpy() if dense.numel() else np.zeros(0, np.uint8)


@lru_cache(maxsize=256)
def _signs(dimension: int, size: int) -> Any:
    return np.random.default_rng([dimension, size]).integers(0, 2, (size, SKETCH), np.int8) * 2 - 1


@lru_cache(maxsize=256)
def _signs_of_elements(shape: tuple[int, ...]) -> Any:
    product = np.ones((1, SKETCH))
    for dimension, size in enumerate(shape or (1,)):
        product = (product[:, None] * _signs(dimension, size)).reshape(-1, SKETCH)
    return product


def _signs_of_shard(tensor: Any) -> tuple[list[Any], int]:
    """Return the random signs of the local indices in each dimension, and the number of different shards.

    An element's sign is the product of its indices' signs, so a shard needs only its own indices.
    """
    signs = [_signs(dimension, size) for dimension, size in enumerate(tensor.shape or (1,))]
    shards = 1
    for axis, placement in enumerate(getattr(tensor, "placements", ())):
        mesh = tensor.device_mesh
        if not placement.is_replicate() and getattr(placement, "reduce_op", "sum") == "sum":
            shards *= mesh.size(axis)
        if hasattr(placement, "_split_tensor"):
            own = signs[placement.dim]
            indices = torch.arange(len(own), device="cpu").reshape([1] * placement.dim + [-1])
            parts, _ = placement._split_tensor(indices, mesh.size(axis), with_padding=False)
            signs[placement.dim] = own[parts[mesh.get_coordinate()[axis]].reshape(-1).numpy()]
    return signs, shards


def _project(shard: Tensor, signs: list[Any]) -> Any:
    total = np.zeros(SKETCH)
    rows = max(1, CHUNK // math.prod(shard.shape[1:]))
    with np.errstate(all="ignore"):
        for start in range(0, len(shard), rows):
            chunk_signs = [signs[0][start : start + rows], *signs[1:]]
            sums = shard[start : start + rows].double().numpy() @ chunk_signs[-1]
            for each in reversed(chunk_signs[:-1]):
                sums = (sums * each).sum(-2)
            total += sums
    return total

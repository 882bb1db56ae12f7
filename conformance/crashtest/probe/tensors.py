"""Summarises tensors and batches. Nothing here communicates, or draws from a global random generator."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import math
import random
from collections import deque
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from ..records import SKETCH, TORCH_GENERATOR, Summary

CHUNK: Final = 1 << 22  # elements that are converted to float64 at a time
SMALL: Final = 1 << 12  # elements up to which all signs of a tensor are kept
DEPTH: Final = 6  # of containers that are searched for tensors
SHOWN: Final = 60  # characters of a value that a report may show
GENERATORS: Final = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)


def tensors_in(content: Any, depth: int = DEPTH, *, with_models: bool = False) -> Iterator[Tensor]:
    """Yield the tensors in nested lists, mappings and dataclasses. If ``with_models`` is true, also yield the
    parameters of any model in them."""
    if isinstance(content, Tensor):
        yield content
        return
    if with_models and isinstance(content, torch.nn.Module):
        yield from content.parameters()
        return
    if isinstance(content, Mapping):
        content = [content[key] for key in sorted(content, key=str)]
    elif dataclasses.is_dataclass(content) and not isinstance(content, type):
        content = [getattr(content, field.name, None) for field in dataclasses.fields(content)]
    if depth and isinstance(content, list | tuple):
        for part in content:
            yield from tensors_in(part, depth - 1, with_models=with_models)


def row_digests(batch: Any) -> list[int]:
    """Return a digest of each sample in ``batch``. The largest tensor's first dimension is taken as the batch
    size, and a digest covers the sample's row in every tensor of that length."""
    tensors = [_on_host(tensor) for tensor in tensors_in(batch) if tensor.ndim and tensor.numel()]
    if not tensors:
        return []
    count = len(max(tensors, key=torch.numel))
    rows = [_bytes(tensor).reshape(count, -1) for tensor in tensors if len(tensor) == count]
    return [digest(row) for row in np.concatenate(rows, axis=1)]


def norm(tensor: Tensor | None) -> float:
    """Return the Euclidean norm of a tensor or of its local shard, or 0 if it has no finite one."""
    value = 0.0 if tensor is None else _on_host(tensor).abs().double().norm().item()
    return value if math.isfinite(value) else 0.0


def digest(content: Any) -> int:
    return int.from_bytes(hashlib.blake2b(content, digest_size=7).digest(), "little")


def random_state_digest() -> int:
    return digest(torch.get_rng_state().numpy())


def global_generators() -> dict[str, Summary]:
    """Summarise the random generators that a script uses unless it makes its own."""
    found = {
        TORCH_GENERATOR: summarise_generator(torch.default_generator),
        "NumPy's random generator": summarise_generator(np.random),
        "Python's random generator": summarise_generator(random),
    }
    if torch.cuda.is_initialized():
        found["CUDA's random generator"] = _exact(torch.cuda.get_rng_state().numpy().tobytes())
    return found


def summarise_generator(generator: Any) -> Summary:
    """Summarise the state of a random generator, or of a module such as ``random`` that acts as one."""
    if isinstance(generator, torch.Generator):
        return _exact(generator.get_state().numpy().tobytes())
    if hasattr(generator, "getstate"):
        return _exact(repr(generator.getstate()).encode())
    has_legacy_form = hasattr(generator, "get_state")
    state = generator.get_state(legacy=False) if has_legacy_form else generator.bit_generator.state
    return _exact(json.dumps(state, default=np.ndarray.tolist, sort_keys=True).encode())


def summarise_content(name: str, content: Any, depth: int = DEPTH) -> Iterator[tuple[str, Summary | Tensor]]:
    """Yield (name, summary) for the values in a ``state_dict``. Non-scalar tensors are yielded unsummarised.

    A number and a scalar tensor with the same value get the same summary, as do a list and an equal tuple.
    """
    if isinstance(content, np.ndarray | np.generic) and content.dtype.kind in "biuf":
        content = torch.from_numpy(np.array(content, np.float64))
    if type(content) is Tensor and content.numel() == 1 and not (content.is_meta or content.is_complex()):
        content = content.item()
    if isinstance(content, set | frozenset):
        content = sorted(content, key=str)
    if isinstance(content, Tensor):
        yield name, content
    elif isinstance(content, int | float):
        yield name, summarise_numbers([content], repr(content))
    elif content is None or isinstance(content, str | bytes):
        yield name, _exact(repr(content).encode(), repr(content))
    elif isinstance(content, list | tuple | deque):
        if all(isinstance(item, int | float) for item in content):
            yield name, summarise_numbers(list(content), repr(list(content)[:SHOWN]))
        elif depth:
            for index, item in enumerate(content):
                yield from summarise_content(f"{name}[{index}]", item, depth - 1)
    elif depth and (isinstance(content, Mapping) or dataclasses.is_dataclass(content)):
        items = content if isinstance(content, Mapping) else getattr(content, "__dict__", {})
        for key, item in items.items():
            yield from summarise_content(f"{name}.{key}", item, depth - 1)


def summarise_numbers(numbers: list[float], shown: str) -> Summary:
    """Summarise Python numbers. If all are whole, they are taken for counts, and must match exactly."""
    if any(isinstance(number, int) and abs(number) > 2**53 for number in numbers):
        return _exact(repr(numbers).encode(), shown)
    array = np.array(numbers, np.float64)
    with np.errstate(all="ignore"):
        sketch = array @ _signs(0, len(array))
        is_whole = bool((array == array.round()).all())
    return Summary(digest(array), sketch.tobytes().hex(), shown if len(shown) <= SHOWN else "", is_whole)


def _exact(content: bytes, shown: str = "") -> Summary:
    return Summary(digest(content), np.ones(SKETCH).tobytes().hex(), shown[:SHOWN], exact=True)


def summarise(value: Tensor | float) -> Summary:
    """Summarise a number, a tensor, or this rank's shard of a DTensor."""
    tensor = value if isinstance(value, Tensor) else torch.tensor(value, dtype=torch.float64, device="cpu")
    shard = _on_host(tensor)
    if shard.dtype is torch.float32 and 0 < shard.numel() <= SMALL and not hasattr(tensor, "placements"):
        array = shard.numpy().ravel()  # one matrix product, since call overhead dominates at this size
        with np.errstate(all="ignore"):
            return Summary(digest(array), (array @ _signs_of_elements(tuple(shard.shape))).tobytes().hex())
    sketch = np.zeros(SKETCH)
    if shard.numel():
        real = torch.view_as_real(shard).sum(-1) if shard.is_complex() else shard
        signs, shards = _signs_of_shard(tensor)
        sketch = shards * _project(real.reshape([len(each) for each in signs]), signs)
    return Summary(digest(_bytes(shard)), sketch.tobytes().hex())


def combined(summaries: list[Summary]) -> Summary:
    """Merge the summaries of several tensors into one that does not depend on their order."""
    sketch = np.sum([np.frombuffer(bytes.fromhex(each.sketch)) for each in summaries], axis=0)
    return Summary(sum(each.digest for each in summaries) % 2**63, sketch.tobytes().hex())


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
    """Return the random signs that project this shard of ``tensor``, and the number of distinct shards.

    Each dimension has one sign for each index. An element's sign is the product of the signs of its indices.
    So a shard needs, for each dimension, only the signs of the indices that it holds.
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

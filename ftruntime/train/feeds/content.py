"""Helpers that hash and measure batches of any nested structure, and seed the code that makes them."""

from __future__ import annotations

import dataclasses
import hashlib
import random
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from ftruntime.data.order import random_bits


@contextmanager
def seeded(*key: int) -> Iterator[None]:
    """Seed the global CPU generators of torch, NumPy and Python from ``key``, and restore them afterwards."""
    states = torch.get_rng_state(), np.random.get_state(), random.getstate()
    seed = random_bits(*key)
    torch.default_generator.manual_seed(seed)
    np.random.seed(seed >> 32)
    random.seed(seed)
    try:
        yield
    finally:
        torch.set_rng_state(states[0])
        np.random.set_state(states[1])
        random.setstate(states[2])


def fingerprint(content: Any) -> str:
    """Return a hash of the arrays, numbers and strings in ``content``. Of other objects, only the name of the
    type is hashed."""
    digest = hashlib.blake2b(digest_size=8)
    for leaf in _leaves(content):
        if isinstance(leaf, torch.Tensor):
            flat = leaf.detach().cpu().to_dense().flatten().clone(memory_format=torch.contiguous_format)
            digest.update(flat.view(torch.uint8).numpy().tobytes())
        elif isinstance(leaf, np.ndarray | np.generic) and not leaf.dtype.hasobject:
            digest.update(leaf.tobytes())
        else:
            plain = isinstance(leaf, str | bytes | int | float | range)
            digest.update(f"{leaf if plain else type(leaf).__name__!r},".encode())
    return digest.hexdigest()


def rows(content: Any) -> int | None:
    """Return the length of the first array in ``content``, or None if it contains no array."""
    arrays = (leaf for leaf in _leaves(content) if isinstance(leaf, torch.Tensor | np.ndarray))
    return next((len(array) for array in arrays if array.ndim), None)


def _leaves(content: Any) -> Iterator[Any]:
    if isinstance(content, Mapping):
        content = [content[key] for key in sorted(content, key=str)]
    elif dataclasses.is_dataclass(content):
        content = [getattr(content, field.name) for field in dataclasses.fields(content)]
    if isinstance(content, list | tuple):
        for part in content:
            yield from _leaves(part)
    else:
        yield content

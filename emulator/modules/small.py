"""The small real tensors that represent the parameters of a mocked model.

Each has one element per million elements of the real parameter, rounded up. The job communicates, trains,
fetches and checks these tensors. Their gradients depend on the model's inputs, so every sample affects the
state, as in real training.
"""

from __future__ import annotations

import math
import zlib

import torch
from torch import Tensor

STANDS_FOR = 1 << 20  # numbers


def small(name: str, numel: int, position: int) -> Tensor:
    """Return the small tensor that stands for a shard of ``numel`` numbers. It is equal in all replicas."""
    draw = torch.Generator().manual_seed(zlib.crc32(f"{name}/{position}".encode()))
    return 0.1 * torch.randn(-(-numel // STANDS_FOR), generator=draw)


def small_gradient(value: Tensor, seed: int, rows: int, salt: int) -> Tensor:
    """Return a synthetic gradient for the parameter ``value``, as if summed over ``rows`` samples. Its noise
    is seeded by the samples' checksum, ``seed``, and by ``salt``."""
    draw = torch.Generator().manual_seed(seed ^ salt)
    return rows * value - math.sqrt(rows) * torch.randn(value.shape, generator=draw)

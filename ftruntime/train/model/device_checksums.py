"""Checksums a large state on its GPU, for the comparison of replicas (design 3.10).

A copy to the host and its hash would take seconds. So the GPU reads a tensor as a table of 32-bit integers,
and the host hashes only the sums of its rows and of its columns. Any change of up to three words alters a
sum. A larger one goes unnoticed only if it cancels in every row and every column. Integer sums wrap around,
so they do not depend on the order of additions, or on the kind of device.
"""

from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from ftruntime.driver.checksums import range_check

WORD_BYTES: Final = 4
ROW_WORDS: Final = 2047  # odd, or a change of all signs would cancel
LEAST_BYTES: Final = 64 << 10  # a smaller tensor is hashed whole
PIECE_BYTES: Final = (WORD_BYTES * ROW_WORDS) << 13  # 64 MiB, which bounds the copy of an unaligned tensor
BATCH: Final = 64  # tensors for each wait; their sums take a few MiB of the device


def checksums_of(parts: Sequence[Tensor]) -> bytes:
    """Return eight bytes for each of the byte tensors ``parts``. It runs on the current stream, and a part on
    the host gets the checksum that it would get on the device."""
    found = []
    for first in range(0, len(parts), BATCH):
        batch = list(map(sums_of, parts[first : first + BATCH]))
        found += [range_check(sums.numpy()) for sums in _on_host(batch)]
    return b"".join(found)


def _on_host(batch: list[Tensor]) -> list[Tensor]:
    """Return the tensors of ``batch`` in host memory, after one copy for all."""
    on_device = [sums for sums in batch if not sums.is_cpu]
    if not on_device:
        return batch
    copies = iter(torch.cat(on_device).cpu().split([sums.numel() for sums in on_device]))
    return [sums if sums.is_cpu else next(copies) for sums in batch]


def sums_of(part: Tensor) -> Tensor:
    """Return the bytes that a checksum of ``part`` hashes, on its device."""
    if len(part) < LEAST_BYTES:
        return part
    sums = []
    table_bytes = len(part) - len(part) % (WORD_BYTES * ROW_WORDS)
    for start in range(0, table_bytes, PIECE_BYTES):
        piece = part[start : min(start + PIECE_BYTES, table_bytes)]
        if piece.storage_offset() % WORD_BYTES or piece.data_ptr() % WORD_BYTES:
            piece = piece.clone()
        table = piece.view(torch.int32).view(-1, ROW_WORDS)
        sums += [table.sum(dim, dtype=torch.int32).view(torch.uint8) for dim in (0, 1)]
    return torch.cat([*sums, part[table_bytes:]])

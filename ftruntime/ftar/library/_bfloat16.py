"""Converts a bucket between float32 and bfloat16 within its own memory.

A temporary copy would come from the all-reduce's stream, for which the warm-up has reserved nothing. The
bfloat16 values lie in the first half of the bucket. Each piece is as long as all before it, so it is written
only where those were. Only the first piece overlaps itself, and passes through a small copy.
"""

from typing import Final

import torch
from torch import Tensor

FIRST_ELEMENTS: Final = 1 << 18


def front_half(bucket: Tensor) -> Tensor:
    """Return the bytes of ``bucket`` that hold its values as bfloat16."""
    return bucket[: len(bucket) // 2]


def round_into(bucket: Tensor, source: Tensor) -> None:
    """Round the float32 bytes ``source``, which may be ``bucket`` itself, into its front half."""
    values, rounded = source.view(torch.float32), front_half(bucket).view(torch.bfloat16)
    if source.data_ptr() != bucket.data_ptr():
        rounded.copy_(values)
        return
    rounded[:FIRST_ELEMENTS].copy_(values[:FIRST_ELEMENTS].bfloat16())
    for piece in _later_pieces(len(values)):
        rounded[piece].copy_(values[piece])


def widen(bucket: Tensor) -> None:
    """Fill ``bucket`` with the values of its front half, as float32."""
    values, rounded = bucket.view(torch.float32), front_half(bucket).view(torch.bfloat16)
    for piece in reversed(_later_pieces(len(values))):
        values[piece].copy_(rounded[piece])
    values[:FIRST_ELEMENTS].copy_(rounded[:FIRST_ELEMENTS].clone())


def _later_pieces(elements: int) -> list[slice]:
    count = (max(0, elements - 1) // FIRST_ELEMENTS).bit_length()
    return [slice(FIRST_ELEMENTS << number, 2 * FIRST_ELEMENTS << number) for number in range(count)]

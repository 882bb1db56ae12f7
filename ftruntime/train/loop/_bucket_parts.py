"""Splits a bucket outside FSDP into the parts that a replica all-reduces, each in its gradients' own type.

Most buckets are one part, which is reduced where it lies. One of several parts, or one of another type than
its bucket, is reduced in a tensor of its own and then copied into the bucket.
"""

from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from ftruntime.train.model.bucket_groups import Group, Piece, gradient_dtype
from ftruntime.train.model.layout import Dim, ReplicaLayout

from .loss_scale import Number, copy_scaled


class Part:
    """The ``pieces`` of a bucket that are summed along ``dims`` in ``dtype``, which is None without any.

    ``packed`` are the same pieces in a tensor that holds only this part.
    """

    def __init__(self, dims: Sequence[Dim], dtype: torch.dtype | None, pieces: Sequence[Piece]) -> None:
        self.dims = dims
        self.dtype = dtype
        self.pieces = pieces
        *starts, self.elements = accumulate((piece.numel for piece in pieces), initial=0)
        self.packed = [piece._replace(start=start) for piece, start in zip(pieces, starts, strict=True)]


def parts_of(group: Group, layout: ReplicaLayout) -> list[Part]:
    """Return the parts of the bucket ``group``. Along tp, gradients are equal and need no sum."""
    kinds: dict[tuple[tuple[Dim, ...], torch.dtype | None], list[Piece]] = {}
    for piece in group.pieces if group.module is None else ():
        dims = tuple(dim for dim in layout.outside(piece.param) if dim.name != "tp")
        kinds.setdefault((dims, gradient_dtype(piece.param) if dims else None), []).append(piece)
    return [Part(*kind, pieces) for kind, pieces in kinds.items()]


class Reduction(NamedTuple):
    """The all-reduce of the ``values`` of a ``part``, which is over unless it has a ``handle``. If they do
    not lie in their bucket, ``bucket`` allocates and returns it, and they enter it times ``factor``."""

    part: Part
    values: Tensor
    handle: dist.Work | None
    bucket: Callable[[], Tensor] | None
    factor: Number

    def is_done(self) -> bool:
        return self.handle is None or self.handle.is_completed()

    def wait(self) -> None:
        """Wait for the sums. On a GPU only the current stream does."""
        if self.handle is not None:
            self.handle.wait()

    def finish(self) -> None:
        """Wait, and have the sums in their bucket."""
        self.wait()
        if self.bucket is None:
            return
        part, values, _, _, factor = self
        bucket = self.bucket()
        if bucket.numel() == part.elements:
            copy_scaled(bucket, values, factor)
        else:
            for (_, start, numel), packed in zip(part.pieces, part.packed, strict=True):
                copy_scaled(bucket.narrow(0, start, numel), values.narrow(0, packed.start, numel), factor)


def finish_all(reductions: list[Reduction]) -> None:
    """Finish ``reductions`` and remove them, which frees their values."""
    while reductions:
        reductions.pop().finish()

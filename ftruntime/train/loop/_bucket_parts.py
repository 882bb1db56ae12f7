"""Splits a bucket outside FSDP into the parts that a replica all-reduces, each in its gradients' own type.

Most buckets are one part, which is reduced where it lies. A part of another type than its bucket, or with
gaps, is reduced in a tensor of its own and then copied into the bucket.
"""

from __future__ import annotations

from collections.abc import Sequence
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

    def span_in(self, bucket: Tensor) -> Tensor | None:
        """Return this part of ``bucket``, or None if it has gaps there."""
        start = self.pieces[0].start
        if self.pieces[-1].start != start + self.packed[-1].start:
            return None
        return bucket if self.elements == bucket.numel() else bucket[start : start + self.elements]


def parts_of(group: Group, layout: ReplicaLayout) -> list[Part]:
    """Return the parts of the bucket ``group``. Along tp, gradients are equal and need no sum."""
    kinds: dict[tuple[tuple[Dim, ...], torch.dtype | None], list[Piece]] = {}
    for piece in group.pieces if group.module is None else ():
        dims = tuple(dim for dim in layout.outside(piece.param) if dim.name != "tp")
        kinds.setdefault((dims, gradient_dtype(piece.param) if dims else None), []).append(piece)
    return [Part(*kind, pieces) for kind, pieces in kinds.items()]


class Reduction(NamedTuple):
    """The all-reduce of the ``values`` of a ``part``, which is over unless it has a ``handle``. If there is a
    ``bucket``, the values do not lie in it, and enter it times ``factor``."""

    part: Part
    values: Tensor
    handle: dist.Work | None
    bucket: Tensor | None
    factor: Number

    def is_done(self) -> bool:
        return self.handle is None or self.handle.is_completed()

    def finish(self) -> None:
        """Have the sums in their bucket. On a GPU only the current stream waits for that."""
        part, values, handle, bucket, factor = self
        if handle is not None:
            handle.wait()
        if bucket is None:
            return
        if (span := part.span_in(bucket)) is not None:
            copy_scaled(span, values, factor)
        else:
            for (_, start, numel), packed in zip(part.pieces, part.packed, strict=True):
                copy_scaled(bucket.narrow(0, start, numel), values.narrow(0, packed.start, numel), factor)
        if handle is not None and not values.is_cpu:  # this may be another stream than the one that owns it
            values.record_stream(torch.accelerator.current_stream(values.device))

"""Computes a rank's share of the global gradient norm, in which a replicated parameter counts once."""

from collections.abc import Sequence
from itertools import groupby
from typing import Any, Protocol

from torch import Tensor

from ftruntime.driver.compute_memory import ComputeMemory
from ftruntime.train.model.bucket_groups import Group, is_narrow


class Copies(Protocol):
    def copies(self, param: Tensor) -> float:
        """Return how many positions of a replica hold this rank's shard of ``param``."""


class SquareNorm:
    """Computes this rank's share of the squared norm. Each of n ranks with the same shard contributes 1/n."""

    def __init__(self, groups: Sequence[Group], place: ComputeMemory, layout: Copies) -> None:
        self._place = place
        self._groups = groups
        self._spans: list[tuple[float, int, int, int]] = []  # copies, bucket, and a range of its elements
        for bucket, group in enumerate(groups):
            runs = [
                (n, next(run).start) for n, run in groupby(group.pieces, lambda p: layout.copies(p.param))
            ]
            ends = [start for _, start in runs[1:]] + [group.elements]
            for (copies, start), end in zip(runs, ends, strict=False):
                self._spans.append((copies, bucket, start, end))

    def __call__(self, sums: Sequence[Any]) -> float:
        """Return this rank's part of the squared gradient norm of the buckets ``sums``, deterministically."""
        alike = self.spans_of(sums).items()
        return sum(self._place.norm(blocks, dtype) / copies for (copies, dtype), blocks in alike)

    def spans_of(self, sums: Sequence[Any]) -> dict[tuple[float, str], list[Any]]:
        """Return the spans of ``sums`` by their number of copies and their type."""
        alike: dict[tuple[float, str], list[Any]] = {}
        for copies, bucket, start, end in self._spans:
            block = sums[bucket]
            dtype, item = ("bfloat16", 2) if is_narrow(block, self._groups[bucket]) else ("float32", 4)
            alike.setdefault((copies, dtype), []).append(block[item * start : item * end])
        return alike

"""Compares the samples that the ranks' feeds handed out with the plan, for the invariant ``exactly_once``.

Ranks with the same data-parallel index, as in tensor or pipeline parallelism, must get the same samples.
Those of different indices must cover their replica's ranges, each sample once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from itertools import pairwise
from typing import NamedTuple

from .readable import span


class RankSamples(NamedTuple):
    """A rank's data-parallel index, and the samples that it was fed, as [stream, start, count]."""

    part: int
    runs: list[list[int]]
    is_stream: bool = False


def mismatch(fed: Mapping[int, RankSamples], planned: list[list[int]], is_complete: bool) -> str:
    """Say how the samples ``fed`` to each position of a replica differ from the ``planned`` ones, or
    return "". Samples count as left out only if ``fed`` has all ranks (``is_complete``)."""
    first: dict[int, int] = {}
    for position, samples in fed.items():
        other = first.setdefault(samples.part, position)
        if fed[other].runs != samples.runs and _numbers(fed[other].runs) != _numbers(samples.runs):
            return f"ranks {other} and {position} share one batch, but were fed different samples"
    # How the surplus of fed over planned samples changes at each (stream, index).
    changes = Counter[tuple[int, int]]()
    for sign, runs in ((-1, planned), *((1, fed[position].runs) for position in first.values())):
        for stream, start, count in runs:
            changes[stream, start] += sign
            changes[stream, start + count] -= sign
    surplus = 0
    for (stream, start), (_, end) in pairwise(sorted(changes)):
        surplus += changes[stream, start]
        if surplus < 0 and is_complete:
            return f"no rank was fed {span([[stream, start, end - start]])}"
        if surplus > 0:
            ranks = [str(at) for at in sorted(first.values()) if _has(fed[at].runs, stream, start)]
            how = "more than once" if _has(planned, stream, start) else "outside the plan"
            return f"{span([[stream, start, end - start]])} was fed {how}, to rank {' and '.join(ranks[:2])}"
    return ""


def _numbers(runs: list[list[int]]) -> list[tuple[int, int]]:
    """List the samples of ``runs``, which one rank may have joined and another not."""
    return [(stream, index) for stream, start, count in runs for index in range(start, start + count)]


def _has(runs: list[list[int]], stream: int, index: int) -> bool:
    return any(one == stream and start <= index < start + count for one, start, count in runs)

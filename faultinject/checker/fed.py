"""Compares the samples that the ranks' feeds handed out with the plan, for the invariant ``exactly_once``.

Ranks with the same data-parallel index, as in tensor or pipeline parallelism, must get the same samples.
Those of different indices must cover their replica's ranges, each sample once.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from .readable import span


class RankSamples(NamedTuple):
    """A rank's data-parallel index, and the samples that it was fed, as [stream, start, count].

    counted:   how many samples the rank adds to the step's count; ``runs`` may include positions without one
    count_at:  the bucket and the element in which that count is summed, if the rank has logged it
    """

    part: int
    runs: list[list[int]]
    is_stream: bool = False
    counted: int = 0
    count_at: tuple[int, int] | None = None

    def after(self, kept: RankSamples) -> RankSamples:
        """Return the samples of a retry that has added these to the ``kept`` ones."""
        return self._replace(runs=kept.runs + self.runs, counted=kept.counted + self.counted)


def counted(fed: Mapping[int, RankSamples], loaders: Sequence[int], ranks: int) -> int | None:
    """Return the number of samples that a replica adds to the step's count, or None if some of the positions
    ``loaders`` have not logged theirs. On mock GPUs, each stands for the ranks up to the next loader."""
    by_part: dict[int, int] = {}  # a process of a shrunk replica logs its share at several positions
    for position, following in pairwise((*loaders, ranks)):
        if (own := fed.get(position)) is None or own.count_at is None:
            return None
        by_part[own.part] = max(by_part.get(own.part, 0), own.counted * (following - position))
    return sum(by_part.values())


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

"""Describes a *shrunk* replica, which goes on training after losing some of its GPUs (docs/cluster.md).

A position is a fixed range of the parameters, with its ring and its place in the tree of votes. A shrunk
replica still runs every position, so some of its processes own several. Other replicas notice only that plans
give it fewer samples. The layout is fixed for one life:

    life     event                                 next
    -------  ------------------------------------  ----------------------------------------------
    whole    a GPU is lost                         a shrunk life, whose record has its layout
    shrunk   ``Grow``                              growing, which its record says
    growing  fewer than ``min_replicas`` are left  growing: it trains on (!)
    growing  a later round does not name it        it exits (!); the next life has the GPUs that work
"""

from collections.abc import Collection

import msgspec

from .config import JobConfig
from .ids import Position


class ShrunkLayout(msgspec.Struct, frozen=True, array_like=True):
    """Describes a replica that runs with some of its GPUs missing. It is fixed until the next restart.

    missing:     positions without a GPU
    speed:       samples a second, relative to a replica with all its GPUs
    microbatch:  samples of one forward pass; 0: the job's usual number
    """

    missing: tuple[Position, ...]
    speed: float
    microbatch: int = 0

    def __post_init__(self) -> None:
        if not 0 < self.speed <= 1 or self.microbatch < 0:
            raise ValueError(f"{self}: speed must be above 0 and at most 1, and microbatch not negative")

    def samples(self, config: JobConfig) -> int:
        """Return this replica's samples per step when the batch size may vary: as many microbatches as it
        computes in the step time of a replica with all GPUs, but at least one."""
        unit = self.microbatch or config.microbatch
        fitting = int(config.samples_per_step * self.speed / unit + 1e-9)  # 49 * (1 / 49) is below 1
        return min(config.samples_per_step, max(1, fitting) * unit)


def owned_positions(ranks: int, missing: Collection[Position]) -> dict[Position, tuple[Position, ...]]:
    """Map each position that has a GPU to the positions that its process runs, its own first.

    Missing positions are dealt round-robin to the survivors, starting with the last, because the lowest
    positions have the most work in the tree of votes.
    """
    survivors = sorted(set(range(ranks)) - set(missing))
    assert survivors and len(survivors) + len(missing) == ranks, f"{missing} are no part of {ranks} positions"
    lost, count = sorted(missing), len(survivors)
    return {own: (own, *lost[count - 1 - index :: count]) for index, own in enumerate(survivors)}

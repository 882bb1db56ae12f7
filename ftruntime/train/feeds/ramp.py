"""Lets the batch grow with the step, although the protocol deals equally many samples in every step.

A *slot* is here a position in the ledger, and every step has enough slots for the largest batch. In a step
with fewer microbatches, the last slots of each replica stay empty, and their samples move to later slots.
Which sample fills a slot depends only on the slot's number, so each is still trained exactly once.
"""

from bisect import bisect_left
from collections.abc import Mapping
from itertools import pairwise

from ftruntime.protocol.errors import ConfigError


class Ramp:
    """A schedule of the batch size. ``accumulation`` maps a step to the number of microbatches that each rank
    has from that step on. Raises ConfigError."""

    def __init__(self, accumulation: Mapping[int, int]) -> None:
        whole = all(type(step) is type(n) is int and step >= 0 and n >= 1 for step, n in accumulation.items())
        if not whole or 0 not in accumulation:
            raise ConfigError(
                f"accumulation is {accumulation!r}: give the microbatches from step 0 on and from later "
                "steps on, as in {0: 1, 1000: 2}"
            )
        self.stages = sorted(accumulation.items())
        self.most = max(accumulation.values())
        self.replicas = self.microbatch = 1  # set when the job is configured

    def at(self, step: int) -> int:
        """Return the number of microbatches per rank in ``step``."""
        return next(count for first, count in reversed(self.stages) if first <= step)

    def is_filled(self, slot: int) -> bool:
        return self.samples_before(slot + 1) > self.samples_before(slot)

    def samples_before(self, slot: int) -> int:
        """Return the number of samples before ledger position ``slot``, not counting empty positions."""
        share, offset = divmod(slot, self.most * self.microbatch)
        step, replica = divmod(share, self.replicas)
        stages = pairwise([*(stage for stage in self.stages if stage[0] <= step), (step, 0)])
        earlier = sum((end - first) * count for (first, count), (end, _) in stages)
        count = self.at(step)
        microbatches = earlier * self.replicas + replica * count
        return microbatches * self.microbatch + min(offset, count * self.microbatch)

    def slots_for(self, samples: int) -> int:
        """Return how many ledger positions the first ``samples`` samples span, including the positions that
        smaller batches leave empty."""
        slots = range((samples + self.replicas * self.microbatch) * self.most)
        return bisect_left(slots, samples, key=self.samples_before)

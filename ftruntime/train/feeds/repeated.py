"""Trains each batch in several steps in a row, as a GAN does with its critic and then its generator."""

from dataclasses import dataclass
from typing import Any

from ftruntime.protocol.errors import ConfigError


@dataclass(frozen=True)
class Repeated:
    """Map-style ``data`` whose batches are each trained in ``times`` steps in a row.

    These steps get the same samples and the same random numbers. The batch must not be elastic.
    """

    data: Any
    times: int

    def __post_init__(self) -> None:
        if type(self.times) is not int or self.times < 1:
            raise ConfigError(f"times is {self.times!r}: it must be a whole number, at least 1")


def sample_in(slot: int, global_batch: int, times: int) -> int:
    """Return the sample's number at ledger position ``slot``, if each batch is trained ``times`` times."""
    step, offset = divmod(slot, global_batch)
    return step // times * global_batch + offset


def slots_for(samples: int, global_batch: int, times: int) -> int:
    """Return how many ledger positions ``samples`` samples span if each batch is trained ``times`` times."""
    batches = -(-samples // global_batch)
    return samples + batches * (times - 1) * global_batch

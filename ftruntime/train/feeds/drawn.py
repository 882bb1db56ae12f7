"""A feed for batches that a function draws at random, as nanoGPT's ``get_batch`` does."""

import copy
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from ftruntime.protocol._job_seeds import JobSeeds
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.plan import Plan

from .content import fingerprint, seeded, shapes
from .feed import Batch, Feed, Share


class RandomBatches(Feed):
    """Training data from a function: ``draw()`` returns a batch of ``batch_size`` samples, which it chooses
    with a global CPU random generator.

    The generators of torch, NumPy and Python are seeded from the batch's place in the ledger, so a repeated
    step gets the same draws. ``draw`` runs on the training thread and may use the device. The ``seed`` 0
    stands for the script's.
    """

    def __init__(self, draw: Callable[[], Any], batch_size: int, *, seed: int = 0) -> None:
        if batch_size < 1:
            raise ConfigError(f"batch_size is {batch_size}: it must be at least 1")
        self._draw = self.maker = draw
        self.batch = batch_size
        self._seed = self._given_seed = seed

    def set_seeds(self, seeds: JobSeeds) -> None:
        """Take the job's seed, unless ``seed`` is given."""
        self._seed = self._given_seed or seeds.draws

    def open(self, config: JobConfig, share: Share, checkpoints: Path | None = None) -> None:
        """Check that two draws with one seed give the same batch. Raises ConfigError if they do not."""
        super().open(config, share)
        if fingerprint(self._drawn(0, 0)) != fingerprint(self._drawn(0, 0)):
            raise ConfigError(
                "the function of RandomBatches gave two different batches for one seed: draw with the global "
                "CPU generator of torch, NumPy or Python, or use Sharded for data that keeps a position"
            )

    def sample(self, position: int) -> dict[str, str]:
        """Hash the first batch, under a key that names its shape, so that only equal shapes are compared."""
        self._seed = self._given_seed  # an earlier Trainer may have used this object
        first = self._drawn(0, 0)
        return {f"the first batch of shape {shapes(first)}": fingerprint(first)}

    def batches(self, ranges: Sequence[SampleRange], plan: Plan | None) -> list[Batch]:
        return [Batch(self._drawn(*first), self.batch) for first in self._microbatches(ranges)]

    def close(self) -> None:
        """Do nothing, since this feed has no workers or buffers."""

    def _drawn(self, stream: int, index: int) -> Any:
        with seeded(self._seed, stream, index):
            return copy.deepcopy(self._draw())  # the function may fill the same tensors again

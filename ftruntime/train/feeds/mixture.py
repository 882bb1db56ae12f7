"""Combines several map-style datasets into one, in fixed proportions."""

from __future__ import annotations

import math
from collections.abc import Sequence
from fractions import Fraction
from typing import Any

from torch.utils.data import Dataset, IterableDataset

from ftruntime.data.order import random_bits, shuffled
from ftruntime.protocol.errors import ConfigError


class Mixture(Dataset[Any]):
    """Interleaves ``datasets`` evenly by ``weights``. Each is shuffled, and repeats only when it is used up.

    An epoch has as many samples as the datasets have together; the next one continues each dataset.
    """

    def __init__(self, datasets: Sequence[Any], weights: Sequence[float], *, seed: int = 0) -> None:
        if not datasets or len(weights) != len(datasets) or not all(0 < w < math.inf for w in weights):
            raise ConfigError(
                f"weights are {list(weights)}: give one above 0 for each of {len(datasets)} datasets"
            )
        for part, dataset in enumerate(datasets):
            if isinstance(dataset, IterableDataset) or not hasattr(dataset, "__len__") or not len(dataset):
                raise ConfigError(f"dataset {part} of the mixture is empty or iterable: give a map-style one")
        self.datasets = list(datasets)
        self.weights = [float(w) for w in weights]
        self.seed = seed
        exact = [Fraction(str(weight)) for weight in self.weights]
        # Each dataset takes its fraction of the places that those before it have left; the last takes all.
        self._fractions = [weight / sum(exact[part:]) for part, weight in enumerate(exact)]
        self._size = sum(map(len, datasets))
        self._epoch = 0

    def __len__(self) -> int:
        return self._size

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def locate(self, index: int) -> tuple[int, int]:
        """Return the number of the dataset that supplies sample ``index`` of the current epoch, and the index
        in that dataset."""
        if not 0 <= index < self._size:
            raise IndexError(f"index {index} is not in a mixture of {self._size} samples")
        place = self._epoch * self._size + index
        part = 0
        while (taken := int(place * self._fractions[part])) == int((place + 1) * self._fractions[part]):
            place = place - taken
            part = part + 1
        size = len(self.datasets[part])
        return part, shuffled(taken % size, size, random_bits(self.seed, part, taken // size))

    def __getitem__(self, index: int) -> Any:
        part, within = self.locate(index)
        try:
            return self.datasets[part][within]
        except Exception as error:
            error.add_note(f"in sample {within} of dataset {part} of the mixture")
            raise

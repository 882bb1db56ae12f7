"""Replays a script's custom sampler or batch sampler, so that any process can resume it at any sample."""

from __future__ import annotations

import copy
import time
from bisect import bisect_right
from typing import Any

from ftruntime.protocol.errors import ConfigError

from ._progress import Progress
from ._sampler_shares import AllShares, has_length, set_epoch
from .content import fingerprint, seeded
from .shards import SHARDED

_KEPT = 2  # epochs; streams that lag are still in the one before


class ReplayedOrder:
    """Gives random access to the order of a custom ``sampler``. Raises ConfigError if it cannot be replayed.

    It iterates copies of the sampler, an epoch at a time, with seeded global generators. Epochs may differ in
    length.

    of_batches:  whether ``sampler`` yields lists of indices. The ledger then counts each list as one sample
    size:        the length of the first epoch
    batch_sizes: the lengths of that epoch's lists
    epoch_s:     the time that it took to list that epoch
    """

    def __init__(self, sampler: Any, dataset: Any, seed: int, of_batches: bool) -> None:
        self._original = sampler
        own = sampler.original if isinstance(sampler, AllShares) else sampler
        self._kind = f"the sampler {type(own).__name__}"
        self._dataset = dataset
        self.seed = seed
        self.of_batches = of_batches
        self._ends: list[int] = []  # of the epochs that were listed, as numbers of the job's sequence
        self._epochs: dict[int, list[Any]] = {}
        if not has_length(own):
            raise self._refusal("has no length")
        self._rewind()
        began_s = time.monotonic()
        first = self._epoch(0)
        self.epoch_s = time.monotonic() - began_s
        self._first = fingerprint(first)
        self.size = self._ends[0]
        self.name = f"{type(own).__name__} {self._first}"
        self.batch_sizes = [len(batch) for batch in self._epoch(0) if batch] if of_batches else []

    def check_repeats(self) -> None:
        """List the first epoch again, and raise ConfigError if its order differs."""
        self._rewind()
        if fingerprint(self._epoch(0)) != self._first:
            raise self._refusal("gives another order each time, although the global generators are seeded")

    def _refusal(self, reason: str) -> ConfigError:
        return ConfigError(
            f"{self._kind} {reason}, so another replica cannot continue it: change that, or give {SHARDED}"
        )

    def _rewind(self) -> None:
        try:
            self._sampler = copy.deepcopy(self._original, {id(self._dataset): self._dataset})
        except TypeError:
            raise self._refusal("cannot be copied") from None
        self._next = 0
        self._epochs.clear()

    def _epoch(self, epoch: int) -> list[Any]:
        """Return what the sampler yields in ``epoch``. All earlier epochs are iterated first, because the
        sampler may carry state from one to the next."""
        if epoch < self._next and epoch not in self._epochs:
            self._rewind()
        while self._next <= epoch:
            set_epoch(self._sampler, self._next)
            with seeded(self.seed, self._next):
                items = [list(map(int, item)) if self.of_batches else item for item in self._sampler]
            if not items:
                raise self._refusal(f"is empty in epoch {self._next}")
            if self._next == len(self._ends):
                self._ends.append(self.total(self._next) + len(items))
            self._epochs[self._next] = items
            self._epochs.pop(self._next - _KEPT, None)
            self._next += 1
        return self._epochs[epoch]

    def total(self, epochs: int) -> int:
        """Return the length of the first ``epochs`` epochs."""
        if epochs > len(self._ends):
            progress = Progress()
            for epoch in range(len(self._ends), epochs):
                progress.report(f"counting the samples of {self._kind}: epoch {epoch} of {epochs}")
                self._epoch(epoch)
            self._epoch(0)  # where the job begins, so that not every worker lists it
        return self._ends[epochs - 1] if epochs else 0

    def epoch_of(self, number: int) -> int:
        if number >= self._ends[-1]:
            progress = Progress()
            while number >= self._ends[-1]:
                progress.report(f"seeking in {self._kind}: item {self._ends[-1]} of {number}")
                self._epoch(len(self._ends))
        return bisect_right(self._ends, number)

    def locate(self, number: int) -> tuple[int, Any]:
        """Return the epoch of the job's sample ``number``, and what the sampler yields for that sample: a
        dataset index, or a list of indices."""
        epoch = self.epoch_of(number)
        return epoch, self._epoch(epoch)[number - self.total(epoch)]

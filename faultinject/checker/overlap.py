"""Finds shards of iterable data that overlap, by the content of the samples in an audited real job.

Data may contain duplicates. They fall into any shard with equal chance, so the repeats within shards predict
how many to expect between shards. Only far more repeats than predicted prove an overlap.
"""

from typing import NamedTuple

from .entries import Entry

KEPT = 1 << 16  # samples; of more, only those are compared whose digests end in enough zeros


class Place(NamedTuple):
    shard: int
    batch: int
    row: int


class Overlap:
    """Finds overlapping data shards. ``between`` counts the samples that two shards share in one epoch."""

    def __init__(self) -> None:
        self._first: dict[tuple[int, int], Place] = {}  # by epoch and digest
        self._newest: dict[int, int] = {}  # the number of each shard's last batch
        self._mask = 0
        self._within = 0
        self.between = 0
        self.example = ""

    def add(self, e: Entry) -> None:
        for shard, batch, epoch, digests in e[5]:
            if batch > self._newest.get(shard, -1):  # otherwise it is computed again, or by another rank
                self._newest[shard] = batch
                for row, digest in enumerate(digests):
                    self._add(Place(shard, batch, row), epoch, digest)

    def _add(self, place: Place, epoch: int, digest: int) -> None:
        if (digest + epoch) & self._mask:
            return
        first = self._first.setdefault((epoch, digest), place)
        if first.shard != place.shard:
            self.between += 1
            self.example = self.example or (
                f"batch {first.batch} of shard {first.shard} and batch {place.batch} of shard {place.shard}"
            )
        elif first != place:
            self._within += 1
        if len(self._first) > KEPT:
            self._mask = 2 * self._mask + 1
            self._first = {key: kept for key, kept in self._first.items() if not sum(key) & self._mask}

    @property
    def is_proven(self) -> bool:
        """Return whether the data shards share more samples than duplicates in the dataset can explain."""
        return self.between > max(len(self._newest) - 1, 0) * (3 * self._within + 2)

    def caveats(self) -> list[str]:
        """Return warnings for the report: that data shards share samples, though too few to prove an overlap,
        or that only some of the samples were compared."""
        found = []
        if self.between and not self.is_proven:
            found.append(
                f"exactly_once: {self.between} samples occur in two shards, as in {self.example}; duplicates "
                "in the data would explain that, and so would shards that overlap"
            )
        if self._mask:
            found.append(f"exactly_once: 1 in {self._mask + 1} samples was looked for in other shards")
        return found

"""Keeps the batches of a script's own sampler, by giving each one a microbatch's places in the job.

The job cuts one sequence of places into microbatches. A batch that took fewer places would shift all later
ones, also in later epochs, and so mix rows that the sampler keeps apart.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from .feed import OF_SAMPLER

KEYS: Final = tuple(
    OF_SAMPLER + name for name in ("whole batches from", "batch size", "drop_last", "shares", "first epoch")
)
DIGEST: Final = KEYS[-1]


class WholeBatches(NamedTuple):
    """The layout of the epochs that begin at the job's sample ``first`` or later. That is 0 unless the job
    began with release 0.10, which left no places empty. The ledger counts places, so a job never changes it.

    drops_last:  whether short batches are left out, as by the loader's ``drop_last``
    shares:      the number of the sampler's shares, on which its padding may depend
    digest:      the hash of the first epoch's batches, with that padding; 0 if the job accepts any data
    """

    first: int
    batch: int
    drops_last: bool
    shares: int = 1
    digest: int = 0

    @classmethod
    def stored_in(cls, values: Mapping[str, int]) -> WholeBatches | None:
        if KEYS[0] not in values:
            return None
        first, batch, drops_last, shares, digest = (values.get(key, 0) for key in KEYS)
        return cls(first, batch, bool(drops_last), shares, digest)

    def as_values(self) -> dict[str, int]:
        return dict(zip(KEYS, map(int, self), strict=True))

    def kept(self, batches: Iterable[list[Any]]) -> list[list[Any]]:
        return [batch for batch in batches if len(batch) == self.batch or not self.drops_last]

    def count_places(self, items: int) -> int:
        """Return the length of an epoch in which one share has so many ``items``."""
        return items - items % self.batch if self.drops_last else items + -items % self.batch

    def places(self, batches: Iterable[list[Any]], start: int) -> list[Any]:
        """Return the places of an epoch that begins at the job's sample ``start``. Empty ones are None."""
        places = [None] * (-start % self.batch)
        for batch in batches:
            places += batch + [None] * (self.batch - len(batch))
        return places

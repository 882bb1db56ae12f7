"""States a job's global batch and its factors, for the log and the status.

A script that divides its batch by the world size sees only one replica, and so trains more than it means to.
"""

from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from ftruntime.protocol.description import packed, unpacked
from ftruntime.protocol.record import Record


class GlobalBatch(msgspec.Struct, frozen=True):
    """The ``samples`` of a step in which no replica is away. If the batch ``ramps``, it is the largest."""

    samples: int
    batch_size: int
    accumulation: int
    data_ranks: int  # of one replica
    replicas: int
    ramps: bool
    first_shape: tuple[int, ...] = ()  # of a stream's first batch
    varies: bool | msgspec.UnsetType = msgspec.UNSET  # whether ``batch_size`` is a mean

    def of_sampler(self, sizes: Sequence[int]) -> GlobalBatch:
        """Convert from a batch sampler's batches to samples. ``sizes`` are those of one epoch, or empty."""
        if not sizes:
            return self
        varies = len(set(sizes[:-1])) > 1 or msgspec.UNSET  # any loader's last batch may be short
        size = round(sum(sizes) / len(sizes)) if varies else sizes[0]
        return msgspec.structs.replace(self, samples=self.samples * size, batch_size=size, varies=varies)

    def __str__(self) -> str:
        line = (
            f"the global batch {'ramps up to' if self.ramps else 'is'} {self.samples} = batch size "
            f"{self.batch_size} x accumulation {self.accumulation} x data-parallel ranks {self.data_ranks} "
            f"x replicas {self.replicas}"
        )
        if self.varies:
            return f"{line}, on average over the sampler's batches"
        if self.batch_size > 1 or 1 in self.first_shape[:1]:
            return line
        shape = f", such as one of shape {list(self.first_shape)}," if self.first_shape else ""
        return f"{line}; a batch that the data makes itself{shape} counts as one sample"

    def added_to(self, description: bytes) -> bytes:
        """Return a replica's ``description`` with this batch, which is how the status learns it."""
        if not description:
            return description
        return packed(msgspec.json.decode(unpacked(description)) | {"global_batch": self})


def global_batch(records: Iterable[Record]) -> dict[str, Any] | None:
    """Return the fields of the ``GlobalBatch`` in the first of ``records`` that has one."""
    described = (msgspec.json.decode(unpacked(one.description)) for one in records if one.description)
    return next(filter(None, (one.get("global_batch") for one in described)), None)

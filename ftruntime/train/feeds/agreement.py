"""Verifies that ranks which train on the same samples have read the same batches.

Ranks along the tp, cp and pp dimensions each read their own copy of a batch. If the copies differed, the
gradient would belong to no sample, and comparing replicas would not reveal it.
"""

from collections.abc import Sequence
from typing import NamedTuple

from ftruntime.data import SampleId
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.replica_collectives import gathered, held_in_groups, largest

from .content import quick_fingerprint
from .damage import SampleError
from .feed import Batch


class _Read(NamedTuple):
    """What one rank has read in a step, as it reports it to the other ranks."""

    part: int
    damaged: list[tuple[int | SampleId, ...]]  # the skipped samples of each batch
    content: str


class Agreement:
    """Checks that ranks which train on the same samples have read the same batches.

    ``part`` is the part of the replica's batch that this rank trains on. ``sharers`` is the number of ranks
    for each part, or 0 if that number is not the same for all parts.

    The batches' content is compared in the first step. If ranks may skip unreadable samples (``may_skip``),
    the skipped samples are also compared, in every step in which a rank skips any.
    """

    def __init__(self, part: int, sharers: int, may_skip: bool) -> None:
        self._part = part
        self._sharers = sharers
        self._may_skip = may_skip
        self._first = True

    def check(self, batches: Sequence[Batch]) -> None:
        """Verify that ranks which share samples have read the same batches. All ranks of the replica must
        call it; on a mismatch all raise the same SampleError or ConfigError."""
        if not (self._first or (self._may_skip and largest(any(batch.damaged for batch in batches)))):
            return
        content = (
            quick_fingerprint([batch.content for batch in batches if batch.samples]) if self._first else ""
        )
        self._first = False
        own = _Read(self._part, [batch.damaged for batch in batches], content)
        if self._sharers and held_in_groups(repr(own).encode(), self._sharers):
            return  # only a mismatch is worth a value from every rank
        firsts: dict[int, tuple[int, _Read]] = {}
        for rank, read in enumerate(gathered(own)):
            first, expected = firsts.setdefault(read.part, (rank, read))
            ranks = f"ranks {first} and {rank} train the same samples"
            for one, other in zip(expected.damaged, read.damaged, strict=True):
                if one != other:
                    raise SampleError(
                        f"{ranks}, but cannot read {list(one)} and {list(other)}: check their storage"
                    )
            if read.content != expected.content:
                raise ConfigError(
                    f"{ranks}, but got different batches: let transforms draw from the global generator of "
                    "torch, NumPy or Python, and split a batch between ranks in the loop"
                )

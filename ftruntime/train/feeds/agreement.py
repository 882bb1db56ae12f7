"""Ranks along tp, cp and pp each read the same samples. If they got different batches, the gradient would
belong to no sample, and replicas would not notice."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ftruntime.data import SampleId
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.replica_collectives import gathered

from .content import fingerprint
from .damage import SampleError
from .feed import Batch


class _Read(NamedTuple):
    part: int
    damaged: list[tuple[int | SampleId, ...]]  # of each batch
    content: str


class Agreement:
    """Compares the ranks that train ``part``: the content of their first step, and if they ``may_skip``
    samples, those of every step. That is a collective of the replica."""

    def __init__(self, part: int, may_skip: bool) -> None:
        self._part, self._may_skip, self._first = part, may_skip, True

    def check(self, batches: Sequence[Batch]) -> None:
        """Raises the same SampleError or ConfigError at all ranks of the replica."""
        if not (self._first or self._may_skip):
            return
        content = fingerprint([batch.content for batch in batches if batch.samples]) if self._first else ""
        self._first = False
        firsts: dict[int, tuple[int, _Read]] = {}
        for rank, read in enumerate(gathered(_Read(self._part, [b.damaged for b in batches], content))):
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

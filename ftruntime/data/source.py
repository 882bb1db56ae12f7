"""The interface between the ledger and a corpus (design 2 and 3.6)."""

import hashlib
from collections.abc import Iterable, Iterator
from typing import Protocol, TypeAlias

from ftruntime.protocol.ledger import SampleRange

SampleId: TypeAlias = tuple[int, int]  # (stream, index)


class SampleSource(Protocol):
    """The interface of an infinite corpus: every stream has a sample at every index from 0 on.

    The same (stream, index) gives the same bytes in every process and in any order of calls, and calls may
    come from several threads at once.
    """

    def tokens(self, stream: int, index: int) -> bytes:
        """Return the tokens of one sample, one byte each."""
        ...


def sample_ids(ranges: Iterable[SampleRange]) -> Iterator[SampleId]:
    """Yield the id of every sample of ``ranges``, in the order in which they are trained."""
    for r in ranges:
        for index in range(r.start, r.start + r.count):
            yield r.stream, index


def corpus_digest(source: SampleSource, ranges: Iterable[SampleRange]) -> int:
    """Return a 64-bit digest of the tokens of ``ranges`` in order. It shows what a device has read."""
    digest = hashlib.blake2b(digest_size=8)
    for stream, index in sample_ids(ranges):
        digest.update(source.tokens(stream, index))
    return int.from_bytes(digest.digest(), "little")

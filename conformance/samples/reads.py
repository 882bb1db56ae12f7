"""Generates sequences of sample reads like a job's, and finds the shortest sequence in which two reads of one
sample return different data."""

import random
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple, TypeAlias

from conformance.broken import Broken, cut
from conformance.examples import SHRINK_S
from ftruntime.data import SampleId, SampleSource

Make: TypeAlias = Callable[[], SampleSource]
STREAMS: Final = 8  # that a source under test must have
SHOWN: Final = 12  # reads in a history


class Read(NamedTuple):
    """Describes one read of the samples ``indexes`` of ``stream``. ``source`` says which instance of the
    sample source reads them. Each instance is opened at its first use."""

    source: int
    stream: int
    indexes: range

    def __str__(self) -> str:
        shown = [*self.indexes[:2], "...", self.indexes[-1]] if len(self.indexes) > 4 else self.indexes
        return f"source {self.source} reads {', '.join(map(str, shown))} of stream {self.stream}"


def sample(source: SampleSource, stream: int, index: int) -> bytes:
    """Return the bytes of one sample. Raises Broken if the source fails or returns no bytes."""
    tokens, promised = source.tokens, f"bytes for sample {index} of stream {stream}"
    try:
        found: object = tokens(stream, index)
    except Exception as error:
        raise Broken(promised, f"{type(error).__name__}: {cut(str(error))}") from error
    if not isinstance(found, bytes) or not found:
        raise Broken(promised, f"{type(found).__name__}: {cut(found, 60)}")
    return found


def changed(at: SampleId, before: bytes, now: bytes, history: Sequence[str] = ()) -> Broken:
    """Return the error for sample ``at``, which was read as ``before`` first and as ``now`` later."""
    first = next((n for n, (a, b) in enumerate(zip(before, now, strict=False)) if a != b), 0)
    one, other = (f"{len(x)} bytes with {x[first : first + 8].hex(' ')} at {first}" for x in (before, now))
    return Broken(f"sample {at[1]} of stream {at[0]} is always the same: {one}", other, history)


def of_a_job(chance: random.Random, start: int, steps: int) -> Iterator[Read]:
    """Yield the reads of a simulated job whose streams begin at ``start``. Ranks take samples in turn,
    replicas leave and return, steps are retried, and halfway it resumes with more replicas and ranks."""
    cursor, opened = start, 0
    for replicas, ranks in ((2, 1), (3, 2)):
        sources: dict[tuple[int, int], int] = {}
        for _ in range(steps // 2):
            away = chance.randrange(3 * replicas)
            present = [replica for replica in range(replicas) if replica != away]
            sources = {address: number for address, number in sources.items() if address[0] != away}
            for stream in range(STREAMS):
                for rank in range(ranks):
                    address = (present[stream % len(present)], rank)
                    if address not in sources:
                        sources[address] = opened = opened + 1
                    yield Read(sources[address], stream, range(cursor + rank, cursor + 8, ranks))
            cursor += 8 * (chance.random() < 0.8)
        cursor = max(start, cursor - 16)


def hold_consistent(make: Make, reads: list[Read]) -> None:
    """Run ``reads``, and raise Broken if two reads of one sample differ. The error lists the shortest
    sequence of reads that was found to reproduce the difference."""
    broken = _inconsistency(make, reads)
    if broken is None:
        return
    deadline, size = time.monotonic() + SHRINK_S, len(reads)
    while size > 1:
        size = (size + 1) // 2
        for at in reversed(range(0, len(reads), size)):
            fewer = reads[:at] + reads[at + size :]
            if time.monotonic() < deadline and (shorter := _inconsistency(make, fewer)):
                reads, broken = fewer, shorter
    raise broken


def _inconsistency(make: Make, reads: Sequence[Read]) -> Broken | None:
    sources: dict[int, SampleSource] = {}
    last_use = {read.source: number for number, read in enumerate(reads)}
    seen: dict[SampleId, bytes] = {}
    for number, read in enumerate(reads):
        if read.source not in sources:
            sources[read.source] = make()
        for index in read.indexes:
            now = sample(sources[read.source], read.stream, index)
            if (before := seen.setdefault((read.stream, index), now)) != now:
                history = [str(one) for one in reads[: number + 1][-SHOWN:]]
                earlier = [f"{number + 1 - SHOWN} reads before these"] if number >= SHOWN else []
                return changed((read.stream, index), before, now, earlier + history)
        if last_use[read.source] == number:
            del sources[read.source]
    return None

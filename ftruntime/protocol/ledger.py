"""The ledger: how far each stream of the data has been trained, and who trains what next.

The ledger does not store which replica reads which stream (design 3.1). That is computed from the ledger and
the contributors alone, so every planner and replay agrees, and replicas mostly keep their streams.
"""

from collections.abc import Collection, Mapping, Sequence

import msgspec

from .ids import Replica

Ledger = tuple[int, ...]  # cursor of each stream: samples 0 .. cursor-1 have been trained or skipped


class SampleRange(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """Samples ``start`` .. ``start + count - 1`` of stream ``stream``."""

    stream: int
    start: int
    count: int


def assign(
    ledger: Ledger,
    contributors: Sequence[Replica],
    replicas: int,
    samples_per_step: int,
    max_lag: int,
    readers: Mapping[Replica, Collection[int]] | None = None,
) -> dict[Replica, tuple[SampleRange, ...]]:
    """Give each contributor ``samples_per_step`` samples of one stream.

    A stream *lags* if it is more than ``max_lag`` samples behind the most advanced stream. Lagging streams
    are assigned first, starting with the furthest behind. Each goes to its owner, replica ``stream %
    replicas``, or to another contributor if the owner is absent or already has one. Each remaining
    contributor takes the least advanced of its own streams.

    So the most advanced stream moves only in a step that trains every lagging stream. No stream ever falls
    more than ``max_lag + samples_per_step`` behind, however the members change.

    A replica in ``readers`` takes over only the streams listed there, since it would have to seek in the
    others. A stream that nobody can take over waits, and its lag is then not bounded.
    """
    assert len(ledger) >= replicas, "more replicas than streams"
    present = sorted(contributors)
    own = {r: min(range(r, len(ledger), replicas), key=lambda s: ledger[s]) for r in present}
    given: dict[Replica, int] = {}
    for stream in _lagging(ledger, max_lag):
        if len(given) == len(present):
            break
        owner = stream % replicas
        if owner not in own or owner in given:
            free = [r for r in present if r not in given]
            able = [r for r in free if not readers or r not in readers or stream in readers[r]]
            if not able:
                continue
            # Reassign the contributor whose own streams are furthest ahead.
            owner = max(able, key=lambda r: (ledger[own[r]], -r))
        given[owner] = stream
    return {
        replica: (SampleRange(stream, ledger[stream], samples_per_step),)
        for replica, stream in sorted((own | given).items())
    }


def shorten(
    ledger: Ledger,
    assigned: dict[Replica, tuple[SampleRange, ...]],
    shares: Mapping[Replica, int],
    max_lag: int,
) -> dict[Replica, tuple[SampleRange, ...]]:
    """Return the ``assigned`` sample ranges, shortened so that replica r gets ``shares[r]`` samples.

    Replicas that are not in ``shares`` keep their count. A lagging data stream would fall further behind at a
    replica with fewer samples (!). So that replica swaps it for the most advanced stream of a replica that
    trains more samples, which keeps the lag bounded.
    """
    streams = {replica: ranges[0].stream for replica, ranges in assigned.items()}
    counts = {replica: shares.get(replica, ranges[0].count) for replica, ranges in assigned.items()}
    lagging = _lagging(ledger, max_lag)
    for small in sorted(shares, key=lambda r: (counts[r], r)):
        if streams[small] in lagging:
            larger = [r for r in counts if counts[r] > counts[small]]
            other = max([small, *larger], key=lambda r: ledger[streams[r]])
            streams[small], streams[other] = streams[other], streams[small]
    return {r: (SampleRange(stream, ledger[stream], counts[r]),) for r, stream in streams.items()}


def _lagging(ledger: Ledger, max_lag: int) -> list[int]:
    """Return the streams that lag by more than ``max_lag``, the most lagging first, then by number."""
    front = max(ledger)
    return sorted((s for s, c in enumerate(ledger) if front - c > max_lag), key=lambda s: ledger[s])


def exhausted(ledger: Ledger, ends: Sequence[int]) -> bool:
    """Whether the data is used up: streams have ``ends``, and each cursor is at or past its stream's end."""
    return bool(ends) and all(cursor >= end for cursor, end in zip(ledger, ends, strict=True))


def advance(ledger: Ledger, ranges: dict[Replica, tuple[SampleRange, ...]], gaps: bool = False) -> Ledger:
    """Return the ledger after every range of ``ranges`` has been trained.

    gaps:  a range may begin after its stream's cursor, because the samples between are skipped (``skips.py``)
    """
    cursors = list(ledger)
    for r in sorted(r for owned in ranges.values() for r in owned):
        if gaps:
            cursors[r.stream] = max(cursors[r.stream], r.start)
        assert cursors[r.stream] == r.start, "a range must begin at its stream's cursor"
        cursors[r.stream] += r.count
    return tuple(cursors)

"""Keeps the samples that an operator has told the job to skip out of each step's assignment (design 3.12).

The planner assigns samples as if nothing were skipped. ``around`` then shifts each range forward by the
number of skipped samples between its stream's cursor and itself, and splits a range that would contain some.
Each replica thus keeps its sample count, and a cursor passes a skipped range when its stream is next trained.
"""

from collections.abc import Iterable, Mapping

from .batch import Ranges
from .ids import Replica
from .ledger import Ledger, SampleRange


def merged(ranges: Iterable[SampleRange]) -> Ranges:
    """Return the same samples as sorted ranges that neither overlap nor touch."""
    found: list[SampleRange] = []
    for r in sorted(ranges):
        if found and found[-1].stream == r.stream and r.start <= _end(found[-1]):
            last = found.pop()
            found.append(SampleRange(r.stream, last.start, max(_end(last), _end(r)) - last.start))
        else:
            found.append(r)
    return tuple(found)


def ahead(ledger: Ledger, skips: Ranges) -> Ranges:
    """Return the parts of ``skips`` that the cursors of ``ledger`` have not passed yet."""
    starts = ((skip, max(skip.start, ledger[skip.stream])) for skip in skips)
    return tuple(SampleRange(s.stream, start, _end(s) - start) for s, start in starts if start < _end(s))


class Gaps:
    """Shifts assigned sample ranges past the ranges to skip (*gaps*) that ``ledger`` has not reached yet."""

    def __init__(self, ledger: Ledger, skips: Ranges) -> None:
        self._by_stream: dict[int, list[SampleRange]] = {}
        for gap in ahead(ledger, skips):
            self._by_stream.setdefault(gap.stream, []).append(gap)

    def around(self, dealt: Mapping[Replica, Ranges]) -> dict[Replica, Ranges]:
        """Return each replica's ``dealt`` ranges, shifted and split so that they avoid skipped samples."""
        return {
            replica: tuple(piece for r in ranges for piece in self._pieces(r))
            for replica, ranges in dealt.items()
        }

    def undone(self, kept: Mapping[Replica, Ranges]) -> dict[Replica, Ranges]:
        """Undo ``around``: return the ranges ``kept`` from an earlier attempt as they were before the shift.

        The result is empty if a skip has been added since that attempt and overlaps the ranges. The step's
        samples are then dealt anew.
        """
        dealt = {replica: tuple(map(self._moved_down, ranges)) for replica, ranges in kept.items()}
        return dealt if self.around(dealt) == kept else {}

    def _pieces(self, dealt: SampleRange) -> list[SampleRange]:
        start = dealt.start
        left = dealt.count
        pieces = []
        for gap in self._by_stream.get(dealt.stream, ()):
            if gap.start <= start:
                start += gap.count
            elif gap.start < start + left:
                pieces.append(SampleRange(dealt.stream, start, gap.start - start))
                left -= gap.start - start
                start = _end(gap)
        return [*pieces, SampleRange(dealt.stream, start, left)]

    def _moved_down(self, real: SampleRange) -> SampleRange:
        passed = sum(gap.count for gap in self._by_stream.get(real.stream, ()) if _end(gap) <= real.start)
        return SampleRange(real.stream, real.start - passed, real.count)


def _end(samples: SampleRange) -> int:
    return samples.start + samples.count

"""Looks ahead at upcoming faults, so that their target ranks can be emulated individually in time."""

from collections import deque
from collections.abc import Iterator

from faultinject import AnyFault, JobShape, Schedule

Interruption = tuple[AnyFault, ...]
MOST_DRAWN = 8  # interruptions drawn ahead for each fault that is looked for: not all touch single positions


class DrawnFaults(Iterator[Interruption]):
    """Wraps an endless iterator of interruptions (tuples of faults), to peek ahead in it or restart it.

    due: the faults of the last yielded interruption that have not happened yet
    """

    def __init__(self, source: Iterator[Interruption]) -> None:
        self._source = source
        self._ahead: deque[Interruption] = deque()
        self._taken: list[Interruption] = []
        self.due: list[AnyFault] = []

    def __next__(self) -> Interruption:
        found = self._ahead.popleft() if self._ahead else next(self._source)
        self._taken.append(found)
        self.due = list(found)
        return found

    def coming(self, number: int) -> list[Interruption]:
        """Return the next ``number`` groups of simultaneous faults, without consuming them."""
        while len(self._ahead) < number:
            drawn = next(self._source, None)
            if drawn is None:
                break
            self._ahead.append(drawn)
        return list(self._ahead)[:number]

    def anew(self) -> DrawnFaults:
        """Return an iterator that yields the same groups of faults again from the beginning."""
        other = DrawnFaults(self._source)
        other._ahead.extend((*self._taken, *self._ahead))
        return other


class UpcomingFaults:
    """Tracks the faults that are still to happen, in the order that their times or steps suggest."""

    def __init__(self, faults: Schedule | DrawnFaults, step_seconds: float, shape: JobShape) -> None:
        self._drawn = faults if isinstance(faults, DrawnFaults) else None
        self._shape = shape
        self._left: list[AnyFault] = []
        if isinstance(faults, Schedule):
            self._left = sorted(faults.faults, key=lambda fault: _expected(fault, step_seconds))

    def happened(self, fault: AnyFault) -> None:
        """Remove ``fault`` from those that are still to come."""
        if self._drawn is None:
            self._left = [other for other in self._left if other is not fault]
        else:
            self._drawn.due = [other for other in self._drawn.due if other is not fault]

    def touching(self, number: int) -> list[AnyFault]:
        """Return the next ``number`` faults that hit particular positions rather than whole replicas."""
        found = [fault for fault in self._soon(number) if fault.target().positions(self._shape)]
        return found[:number]

    def _soon(self, number: int) -> list[AnyFault]:
        if self._drawn is None:
            return self._left
        coming = self._drawn.coming(MOST_DRAWN * number)
        return [*self._drawn.due, *(fault for faults in coming for fault in faults)]


def _expected(fault: AnyFault, step_seconds: float) -> float:
    if fault.at is not None:
        return fault.at
    return (fault.step or 0) * step_seconds

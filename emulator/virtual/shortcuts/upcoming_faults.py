"""Looks ahead at upcoming faults, so that their target ranks can be emulated individually in time."""

from collections.abc import Iterator
from itertools import chain, islice, tee

from faultinject import AnyFault, JobShape, Schedule
from faultinject.spares import Interruption

MOST_DRAWN = 8  # interruptions drawn ahead for each fault that is looked for: not all touch single positions


class DrawnFaults(Iterator[Interruption]):
    """Wraps an endless iterator of interruptions (tuples of faults), to peek ahead in it or restart it.

    due: the faults of the last yielded interruption that have not happened yet
    """

    def __init__(self, source: Iterator[Interruption]) -> None:
        self._first, self._rest = tee(source)
        self.due: list[AnyFault] = []

    def __next__(self) -> Interruption:
        found = next(self._rest)
        self.due = list(found)
        return found

    def coming(self, number: int) -> Iterator[Interruption]:
        """Return the next ``number`` groups of simultaneous faults, without consuming them."""
        return islice(tee(self._rest, 1)[0], number)

    def anew(self) -> DrawnFaults:
        """Return an iterator that yields the same groups of faults again from the beginning."""
        return DrawnFaults(self._first)


class UpcomingFaults:
    """Tracks the faults that are still to happen, in the order that their times or steps suggest."""

    def __init__(self, faults: Schedule | DrawnFaults, step_s: float, shape: JobShape) -> None:
        self._drawn = faults if isinstance(faults, DrawnFaults) else None
        self._shape = shape
        self._left: list[AnyFault] = []
        if isinstance(faults, Schedule):
            self._left = sorted(faults.faults, key=lambda f: (f.step or 0) * step_s if f.at is None else f.at)

    def happened(self, fault: AnyFault) -> None:
        """Remove ``fault`` from those that are still to come."""
        if self._drawn is None:
            self._left = [other for other in self._left if other is not fault]
        else:
            self._drawn.due = [other for other in self._drawn.due if other is not fault]

    def touching(self, number: int) -> list[AnyFault]:
        """Return the next ``number`` faults that hit particular positions rather than whole replicas."""
        soon = self._left
        if self._drawn is not None:
            soon = [*self._drawn.due, *chain.from_iterable(self._drawn.coming(MOST_DRAWN * number))]
        return [fault for fault in soon if fault.target().positions(self._shape)][:number]

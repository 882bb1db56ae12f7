"""Tells a run which faults of its schedule are due now. Each fault is returned once.

The driver queries it whenever a replica enters a phase of a step, or a rank reaches a point. The driver
itself injects the faults, and sets timers for those that have a time.
"""

from collections.abc import Callable

from .check import check_onset
from .schedule import Schedule
from .vocabulary import AnyFault, Phase


class Agenda:
    """Holds a schedule's pending faults, and hands out each when its phase or point is reached.

    Faults with the same phase or point are returned in the schedule's order. Querying a phase that has no
    pending fault costs one dict lookup. Raises ScheduleError unless each fault has exactly one onset.
    """

    def __init__(self, schedule: Schedule) -> None:
        for index, fault in enumerate(schedule.faults):
            check_onset(fault, f"faults[{index}]")
        self._waiting: dict[str, list[AnyFault]] = {}  # by phase or point, which share no name
        for fault in schedule.faults:
            if onset := fault.point or fault.phase:
                self._waiting.setdefault(onset, []).append(fault)

    def at_phase(self, replica: int, step: int, phase: Phase) -> tuple[AnyFault, ...]:
        """Remove and return the faults that are due now that ``replica`` is in ``phase`` of ``step``.

        ``step`` is the number of updates before this one. A fault is due when its target replica reaches the
        fault's phase, in the fault's step or a later one. If a fault targets no replica, like a store fault
        or a partition, any replica triggers it.
        """
        if not self._waiting.get(phase):
            return ()
        return self.at_point(phase, step, lambda fault: fault.target().replica in (None, replica))

    def at_point(self, point: str, step: int, hits: Callable[[AnyFault], bool]) -> tuple[AnyFault, ...]:
        """Remove and return the faults that are due now that a rank has reached ``point`` after ``step``
        updates. ``hits`` says whether a fault targets that rank, or no rank in particular."""
        waiting = self._waiting.get(point, ())
        taken = tuple(fault for fault in waiting if (fault.step or 0) <= step and hits(fault))
        if taken:
            self._waiting[point] = [fault for fault in waiting if fault not in taken]
        return taken

    @property
    def waits_for_points(self) -> bool:
        """Whether any pending fault is triggered by a named place in the protocol (``points.py``)."""
        return any(waiting and waiting[0].point for waiting in self._waiting.values())

    def waits_at(self, onset: str) -> bool:
        """Return whether any pending fault is triggered at the phase or point ``onset``."""
        return bool(self._waiting.get(onset))

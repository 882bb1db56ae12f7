"""Finds the replicas without which a job has mostly trained, so that its log can say so."""

from collections import Counter
from typing import Final

from ftruntime.protocol.ids import Replica
from ftruntime.protocol.plan import Plan

LEAST_STEPS: Final = 10  # in fewer, any late start would count
FIRST_WARNING_S: Final = 600.0
NAMED: Final = 3


class Absences:
    """Counts the steps that each replica has trained since ``now``. ``causes`` has its last failure."""

    def __init__(self, now: float) -> None:
        self.causes: dict[Replica, str] = {}
        self._trained: Counter[Replica] = Counter()
        self._present: set[Replica] = set()  # in the latest step
        self._departures: Counter[Replica] = Counter()
        self._steps = 0
        self._began_s = now
        self._due_after_s = FIRST_WARNING_S

    def committed(self, plan: Plan, now: float) -> bool:
        """Count a step. Return whether a warning is due, as it is whenever the job's age has doubled."""
        self._steps += 1
        present = {member.replica for member in plan.contributors}
        self._trained.update(present)
        self._departures.update(self._present - present)
        self._present = present
        if now - self._began_s < self._due_after_s:
            return False
        self._due_after_s = 2 * (now - self._began_s)
        return True

    def _has_recovered(self, replica: Replica) -> bool:
        """Whether ``replica`` trains again after one failure, which can take most of a short job."""
        is_short = self._due_after_s == FIRST_WARNING_S
        return is_short and replica in self._present and self._departures[replica] == 1

    def warning(self, replicas: int) -> str:
        """Name those of the job's ``replicas`` that have missed most steps, or return ""."""
        absent = [replica for replica in range(replicas) if 2 * self._trained[replica] < self._steps]
        absent = [replica for replica in absent if not self._has_recovered(replica)]
        if not absent or self._steps < LEAST_STEPS:
            return ""
        named = [
            f"replica {replica}, which was in {self._trained[replica]} of the last {self._steps} steps "
            f"({self.causes.get(replica, 'it was not started, or not ready')})"
            for replica in absent[:NAMED]
        ]
        more = f", and {len(absent) - NAMED} more" if absent[NAMED:] else ""
        return f"the job has trained mostly without {' and '.join(named)}{more}"

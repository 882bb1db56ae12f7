"""Guards an auxiliary loss whose stock weight depends on a count over the streams of all replicas.

A replica cannot read the others' streams. So it takes its microbatch's count as typical, which is right only
while all microbatches have the same.
"""

import math
from typing import Final

from ftruntime.train import Step

TOLERANCE: Final = 0.01  # of the auxiliary loss's weight; packed rows may lack a label for each document


class SteadyCount:
    """Refuses a new job in which the microbatches differ in their count of ``what``."""

    def __init__(self, what: str, remedy: str) -> None:
        self._what, self._remedy = what, remedy
        self._first: float | None = None
        self._is_reported = False

    def check(self, step: Step, count: float) -> None:
        if self._first is None:
            self._first = count
        if not (self._is_reported or math.isclose(count, self._first, rel_tol=TOLERANCE)):
            self._is_reported = True
            step._report_mistake(
                f"microbatches of a stream have {self._first:g} and {count:g} {self._what}, so replicas "
                f"cannot weigh the auxiliary loss as a stock run does: use one replica, or {self._remedy}"
            )

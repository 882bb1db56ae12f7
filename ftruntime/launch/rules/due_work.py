"""Finds the evaluations and exports that a job has lost, because it trained past them. It does no I/O.

The main replica does that work in a *due step*, while the others train on. The step is lost if that replica
ends in it, or was left out before it, unless some replica finishes it later, as after a rollback.

    the work of one ``every`` has raised an error                  what follows
    -------------------------------------------------------------  -------------------------------
    in two steps, and has never succeeded                          the job ends
    in ``tries`` steps since it last succeeded                     the job ends
    in one step, and has never succeeded when the job has ended    the job has failed
    otherwise, or its replica was killed                           the last line names the step
"""

from typing import Final

from ftruntime.health.heartbeat import DueSteps
from ftruntime.protocol.description import some
from ftruntime.protocol.ids import Step

MOST_RUNS: Final = 4096  # of finished steps; older ones are forgotten


class DueWork:
    """Follows the due steps of all replicas. With ``tries`` 0 no error ends the job early."""

    def __init__(self, tries: int) -> None:
        self._tries = tries
        self._done: dict[Step, Step] = {}  # the last step of each run of finished ones, by its first
        self._latest: dict[int, Step] = {}  # the last success of each period
        self._lost: dict[Step, tuple[int, str]] = {}  # with the period and its error, if it has raised one

    def see(self, before: DueSteps, due: DueSteps) -> None:
        """Take in what a replica shows now, and has shown ``before``."""
        for first, last in due.done:
            self._done[first] = max(last, self._done.get(first, last))
        for first in list(self._done)[:-MOST_RUNS]:
            del self._done[first]
        self._latest |= {every: max(step, self._latest.get(every, step)) for every, step in due.latest}
        for step in due.passed:
            if step not in before.passed and not self._is_done(step):
                self._lost.setdefault(step, (0, ""))
        self._lost = {n: why for n, why in self._lost.items() if not any(a <= n <= b for a, b in due.done)}

    def _is_done(self, step: Step) -> bool:
        return any(first <= step <= last for first, last in self._done.items())

    def ended(self, due: DueSteps, error: str) -> None:
        """Take in that a replica has failed after showing ``due``, with the script's ``error`` or ""."""
        if due.open is None and due.trains is not None:
            self.see(due, due._replace(done=((due.trains, due.trains),)))
        elif due.open is not None and not self._is_done(step := due.open[0]):
            self._lost[step] = (due.open[1], error) if error else self._lost.get(step, (0, ""))

    def failure(self, has_ended: bool) -> str:
        """Return why the job has failed, or "". If it ``has_ended``, no further step will be due."""
        errors = {step: why for step, why in sorted(self._lost.items()) if why[1]}
        for every, error in reversed(errors.values()):
            since = self._latest.get(every)
            steps = [n for n, why in errors.items() if why[0] == every and (since is None or n > since)]
            most = self._tries if since is not None else 1 if has_ended else 2 * bool(self._tries)
            if 0 < most <= len(steps):
                return f"{_work_of(steps)} has failed: {error}"
        return ""

    def loss(self, before: float) -> str:
        """Name the lost steps ``before`` a step, from which the next launch continues, or return ""."""
        steps = sorted(step for step in self._lost if step < before)
        return f"{_work_of(steps)} was lost with its replica" if steps else ""


def _work_of(steps: list[Step]) -> str:
    return f"the evaluation or export of step{'s' * (len(steps) > 1)} {some(list(map(str, steps)))}"

"""Shows the launcher which evaluations and exports a replica has begun and finished as the main one.

Their weights are gone once others train on, so one that fails is lost (``launch/rules/due_work.py``).
"""

from collections.abc import Callable
from typing import Final

from ftruntime.health.heartbeat import DueSteps

KEPT: Final = 16  # of each kind of entry; the launcher reads them every second


class DueNotes:
    """Follows the bodies of one rank, and gives each change to ``show``."""

    def __init__(self, show: Callable[[DueSteps], object]) -> None:
        self._show = show
        self._shown = DueSteps()
        self._step: int | None = None  # while a body runs in the main replica
        self._is_first = False
        self._periods: list[int] = []  # of what is due in that body
        self._done: tuple[int, int] | None = None  # the latest run of steps that it has finished as main

    def begin_body(self, step: int, is_main: bool, is_first: bool) -> None:
        self._step, self._is_first, self._periods = step if is_main else None, is_first, []

    def due(self, every: int) -> None:
        """Take in that the step is a multiple of ``every``, which is 0 for a pause without ``step.due``."""
        if self._step is None:
            return
        if self._is_first:
            if every or not self._periods:
                self._periods.append(every)
            self._change(open=(self._step, self._periods[-1]))
        elif every:  # it was for the main replica of an earlier attempt
            self._change(passed=(*self._shown.passed[1 - KEPT :], self._step))

    def begin_batches(self) -> None:
        """Take in that the script trains, so that what was due before has ended."""
        if self._shown.open is not None:
            self._change(open=None, trains=self._step)

    def end_body(self) -> None:
        if self._step is not None and self._is_first:
            done = self._with_step()
            if self._periods or self._done == (self._step, self._step):
                latest = dict(self._shown.latest) | dict.fromkeys(self._periods, self._step)
                self._change(open=None, done=done, latest=tuple(latest.items())[-KEPT:])
        self._step = None

    def _with_step(self) -> tuple[tuple[int, int], ...]:
        """Count the present step as finished, and return all runs of such steps."""
        assert self._step is not None
        first, last = self._done or (self._step, self._step)
        self._done = (first if self._step - last in (0, 1) else self._step), self._step
        others = [run for run in self._shown.done if run[0] != self._done[0]]
        return *others[1 - KEPT :], self._done

    def _change(self, **fields: object) -> None:
        self._shown = self._shown._replace(**fields)  # type: ignore[arg-type]
        self._show(self._shown)

"""Pauses a donor's state transfer around the end of each step, so that it does not slow the job.

Between the last gradient and the start of the next step, the job waits for a series of small messages. A
state transfer would delay those messages, because it competes for the network, the control thread and a CPU
core. Earlier in the step, computation hides such delays.

A pause begins shortly before the last gradient is expected, so that data in flight can drain. If that
gradient is ready sooner, the pause begins then. It ends just after the next step starts.
"""

from collections.abc import Callable
from typing import Final

from ftruntime.wire import Loop, Timer

LONGEST_S: Final = 20e-3
PER_SECOND_SENT: Final = 1 / 2  # so a fetch keeps two thirds of the time, however short the steps are
DRAIN_S: Final = 5e-3  # for full socket buffers, or one piece of a snapshot
LAUNCH_S: Final = 1e-3  # for the training thread to take up its work


class BulkPause:
    """Pauses a donor's state transfer around the end of each step, by calling ``pause(True)`` and later
    ``pause(False)``. It does so only while ``serving()`` reports a transfer."""

    def __init__(self, loop: Loop, pause: Callable[[bool], None], serving: Callable[[], bool]) -> None:
        self._loop = loop
        self._pause = pause
        self._serving = serving
        self._begin_timer: Timer | None = None
        self._end_timer: Timer | None = None
        self._launched_at = self._changed_at = loop.now()
        self._compute_s = self._credit_s = 0.0

    def launched(self) -> None:
        """Schedule a pause of state transfers for the end of the step that has just begun. The step is
        assumed to compute for as long as the previous one."""
        self._launched_at = self._loop.now()
        if self._end_timer is not None and self._end_timer.due > self._launched_at + LAUNCH_S:
            self._end_timer.cancel()
            self._end_timer = self._loop.after(LAUNCH_S, self._end)
        if self._begin_timer is not None:
            self._begin_timer.cancel()
        if self._compute_s > LONGEST_S:
            self._begin_timer = self._loop.after(self._compute_s - DRAIN_S, self._begin)

    def computed(self) -> None:
        """Pause state transfers now, because the last gradient of the step is ready."""
        self._compute_s = self._loop.now() - self._launched_at
        if self._begin_timer is not None:
            self._begin_timer.cancel()
        self._begin()

    def _begin(self) -> None:
        """Pause state transfers. A timer limits the pause, because the round may be waiting for a
        transfer.
        """
        if self._end_timer is None and self._serving():
            self._account(PER_SECOND_SENT)
            self._end_timer = self._loop.after(min(LONGEST_S, self._credit_s), self._end)
            self._pause(True)

    def _end(self) -> None:
        self._account(-1.0)
        self._end_timer = None
        self._pause(False)

    def _account(self, per_second: float) -> None:
        """Update the budget of time for which transfers may be paused.

        Pausing spends the budget, and the time between pauses refills it. ``per_second`` is the rate of
        change since a pause last began or ended. The budget holds at most two full pauses: a step may need a
        second one if the first began too early.
        """
        now = self._loop.now()
        credit_s = self._credit_s + per_second * (now - self._changed_at)
        self._credit_s = min(max(credit_s, 0.0), 2 * LONGEST_S)
        self._changed_at = now

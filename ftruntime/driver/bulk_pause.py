"""Keeps a donor's transfers out of the end of each step.

From the last gradient to the next launch the job waits for a chain of small messages. Each would queue behind
ranges of a fetch, on the control thread and in the network. Before that, computing hides such delays.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ftruntime.wire import Loop, Timer

LONGEST_S: Final = 20e-3
PER_SECOND_SENT: Final = 1 / 3  # so a fetch keeps three quarters of the time, however short the steps are


class BulkPause:
    """``pause(True)`` stops the bulk lane, and ``pause(False)`` resumes it."""

    def __init__(self, loop: Loop, pause: Callable[[bool], None]) -> None:
        self._loop, self._pause = loop, pause
        self._timer: Timer | None = None
        self._resumed_at = loop.now()

    def begin(self) -> None:
        """It also ends by itself, since the round may be waiting for the fetch."""
        if self._timer is None:
            earned_s = PER_SECOND_SENT * (self._loop.now() - self._resumed_at)
            self._timer = self._loop.after(min(LONGEST_S, earned_s), self.end)
            self._pause(True)

    def end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer, self._resumed_at = None, self._loop.now()
            self._pause(False)

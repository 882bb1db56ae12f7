"""The fault state of one process: a wrong clock, pending data corruption, late samples.

A healthy process has none. ``process_faults.py`` implements the effects.
"""

import math


class Clock:
    """A clock with its own rate and offset."""

    __slots__ = ("_shown", "_since", "rate")

    def __init__(self) -> None:
        self._since = self._shown = 0.0
        self.rate = 1.0

    def read(self, now: float) -> float:
        """Return the time that this clock shows at the true time ``now``."""
        return self._shown + (now - self._since) * self.rate

    def jump(self, seconds: float, now: float) -> None:
        self._shown, self._since = self.read(now) + seconds, now

    def run(self, rate: float, now: float) -> None:
        """Multiply this clock's speed by ``rate`` from ``now`` on. A call with 1 / rate undoes that."""
        self._shown, self._since = self.read(now), now
        self.rate *= rate


class ProcessFaults:
    """Holds the active faults of one process. Times are in seconds.

    clock:        its wrong clock, or None if it has the true time
    doom:         the error with which the next kernel fails
    chunks, ranges: how many of the next chunks and state ranges that it sends are corrupted in transit
    asks:         how many of its next requests for a state range kill the donor that receives them
    host_slow:    how many times slower than usual it serves the ranges of its state
    late:         pairs (until, seconds): a step that begins before ``until`` waits ``seconds`` for samples
    samples_at:   the time before which the loader delivers no samples
    full_until:   the time until which the disk is full
    other_program: set only at a leader: whether its replica's results differ from the job's
    """

    def __init__(self) -> None:
        self.clock: Clock | None = None
        self.doom = ""
        self.chunks = self.ranges = self.asks = 0
        self.host_slow = 1.0
        self.late: list[tuple[float, float]] = []
        self.samples_at = 0.0
        self.full_until = 0.0
        self.other_program = False

    def waits_for_samples(self, now: float) -> float:
        """Return when the loader delivers the samples of a step that begins at ``now``."""
        slow = sum(seconds for until, seconds in self.late if now < until)
        self.late = [(until, seconds) for until, seconds in self.late if now < until < math.inf]
        return max(now, self.samples_at) + slow

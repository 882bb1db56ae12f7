"""Decides from a rank's past all-reduces when it asks for trials, and when its host counts as cut off.

A trial on a dead link stalls the whole job until it times out. So the pause before the next one grows with
what the last one has cost. Nothing here does I/O or reads a clock.
"""

import math
from typing import Final

from ftruntime.protocol.ids import MemberId, Round

CUT_OFF_TIMEOUTS: Final = 3  # an outage of fewer times ``timeouts.chunk`` costs no host
REPORT_S: Final = 10.0  # a failed trial is evidence for so long; later the outage may be over
BACKOFF_FACTOR: Final = 20
MAX_BACKOFF_S: Final = 240.0
OUTAGE_SHARE: Final = 0.25  # a longer pause would delay the recovery from a short outage
MAX_REPEATS: Final = 3
MAX_RETRY_FACTOR: Final = 128
MIN_TRIAL_S: Final = 1.0


class LinkHistory:
    """Follows the all-reduces of one rank, whose ``timeouts.chunk`` is ``timeout_s``.

    retry_at_s:  when a ring that sums through host memory should try the faster paths again
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._round: Round = 0
        self._members: tuple[MemberId, ...] = ()
        self._has_missed_rounds = False
        self._failures = 0  # in a row
        self._repeats = 0  # those of them with the present members
        self._failing_since_s = math.inf
        self._was_left_out = False
        self._backoff_until_s = self._cut_off_until_s = -math.inf
        self._retry_factor = 1
        self.retry_at_s = math.inf

    def began(self, round: Round, members: tuple[MemberId, ...]) -> None:
        self._has_missed_rounds = round > self._round + 1
        if members != self._members:
            self._repeats = 0
        self._round, self._members = round, members

    def summed(self) -> None:
        self._failures = self._repeats = 0
        self._failing_since_s = math.inf

    def failed(self, now_s: float) -> None:
        self._failing_since_s = min(self._failing_since_s, now_s)
        self._failures += 1
        self._repeats += 1

    @property
    def suspects_itself(self) -> bool:
        """Whether the job has gone on without this rank after a failure, and has failed again with it."""
        return self._failures > 1 and self._has_missed_rounds

    @property
    def suspects_ring(self) -> bool:
        """Whether the same members keep failing, as they do if the job cannot train without the accused."""
        return self._repeats >= MAX_REPEATS

    def left_out(self, now_s: float, trials_s: float) -> None:
        """Record that trials, which took ``trials_s``, have left this rank out."""
        self._failing_since_s = min(self._failing_since_s, now_s)
        outage_s = now_s - self._failing_since_s
        if self._was_left_out and outage_s >= CUT_OFF_TIMEOUTS * self._timeout_s:
            self._cut_off_until_s = now_s + REPORT_S
            self._backoff_until_s = now_s + min(
                BACKOFF_FACTOR * trials_s, OUTAGE_SHARE * outage_s, MAX_BACKOFF_S
            )
        self._was_left_out = True

    def accepted(self, now_s: float, trials_s: float, may_retry: bool) -> None:
        """Record that the ring keeps this rank, on a path from which it ``may_retry`` a faster one."""
        self._failing_since_s = math.inf
        self._was_left_out = False
        self._backoff_until_s = self._cut_off_until_s = -math.inf
        if not may_retry:
            self._retry_factor, self.retry_at_s = 1, math.inf
        elif trials_s or not now_s < self.retry_at_s < math.inf:
            self._retry_factor = min(2 * self._retry_factor, MAX_RETRY_FACTOR)
            self.retry_at_s = now_s + self._retry_factor * max(trials_s, MIN_TRIAL_S)

    def backs_off(self, now_s: float) -> bool:
        """Whether to decline a trial. A job that cannot go on without this rank loses nothing by one."""
        return self._has_missed_rounds and now_s < self._backoff_until_s

    def is_cut_off(self, now_s: float) -> bool:
        return now_s < self._cut_off_until_s

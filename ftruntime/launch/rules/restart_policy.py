"""Counts the failures of one process, to decide how soon it is restarted and when it is given up."""

from typing import Final

QUICK_S: Final = 30.0  # a life that ends sooner counts as short
MOST_DOUBLINGS: Final = 30  # without a limit, days of failures would overflow a float


class RestartPolicy:
    """Decides how soon to restart a process and when to give it up, from its consecutive early failures.

    tries:      the number of immediate failures after which the process is given up; 0 means never
    proved:     whether one life has worked. Later failures may then be temporary, and are not counted
    immediate:  the number of immediate failures in a row so far
    """

    def __init__(self, tries: int) -> None:
        self._tries = tries
        self._short = 0
        self.immediate = 0
        self.proved = False

    @property
    def is_out_of_tries(self) -> bool:
        return not self.proved and 0 < self._tries <= self.immediate

    def failed(self, reason: str, at_once: bool) -> str:
        """Count a failure. Return why the process must not be restarted again, or "" to restart it."""
        self.immediate = self.immediate + 1 if at_once and not self.proved else 0
        if not self.is_out_of_tries:
            return ""
        if self.immediate == 1:
            return f"out of retries after a failed start: {reason}"
        return f"out of retries after {self.immediate} failed starts; the last: {reason}"

    def reset_backoff(self) -> None:
        """Forget the earlier short lives, so that they do not delay the next restart."""
        self._short = 0

    def next_backoff_exponent(self, ended_early: bool) -> int:
        """Record how the last life ended, and return n: the restart waits 2^n times the base delay."""
        self._short = min(MOST_DOUBLINGS, self._short + 1) if ended_early else 0
        return max(0, self._short - 1)

"""Supervises the store that a launcher serves. It is restarted when it dies, and recovers from its log."""

import subprocess
from collections.abc import Callable
from typing import Final

from ftruntime.observe import say
from ftruntime.wire import Loop

from .ranks.processes import kill_all
from .rules.restart_policy import QUICK_S, RestartPolicy

POLL_S: Final = 0.2
LONGEST_S: Final = 6.2  # the longest delay before a restart


class SupervisedStore:
    """Runs the store process that ``spawn(life)`` starts, and restarts it until ``close`` is called.

    tries:     the number of immediate failures in a row after which the store is given up; 0 means never.
               The limit no longer applies once a life has lasted ``QUICK_S``
    error:     returns the last error of the present life
    given_up:  is called with the reason when another restart would be useless
    """

    def __init__(
        self,
        loop: Loop,
        spawn: Callable[[int], subprocess.Popen[bytes]],
        tries: int,
        error: Callable[[], str],
        given_up: Callable[[str], object],
    ) -> None:
        self._loop = loop
        self._spawn = spawn
        self._policy = RestartPolicy(tries)
        self._error = error
        self._given_up = given_up
        self._life = 0
        self._process: subprocess.Popen[bytes] | None = None
        self._start()

    def _start(self) -> None:
        self._since = self._loop.now()
        try:
            self._process = self._spawn(self._life)
        except OSError as error:
            self._ended(1, f"it cannot be started: {error}")
        else:
            self._loop.after(POLL_S, self._poll)

    def _poll(self) -> None:
        assert self._process is not None
        status = self._process.poll()
        if status is None:
            self._loop.after(POLL_S, self._poll)
        else:
            self._ended(status, self._error())

    def _ended(self, status: int, reason: str) -> None:
        """Restart the store, or give it up. The first restart is immediate, and the delay grows with each
        further short life in a row.
        """
        short = self._loop.now() - self._since < QUICK_S
        self._policy.proved |= not short
        if given_up := self._policy.failed(reason, short and status > 0):
            self._given_up(given_up)
            return
        say(f"the store ended; it is started again{f': {reason}' if reason else ''}")
        self._life += 1
        rest = POLL_S * (2 ** self._policy.next_backoff_exponent(short) - 1)  # none after the first
        self._loop.after(min(LONGEST_S, rest), self._start)

    def close(self) -> None:
        if self._process is not None:
            kill_all([self._process])

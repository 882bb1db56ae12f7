"""Delays Ctrl-C from the end of a step's body to the beginning of the next, where the state can be saved.

In between, the step may be committed and its update not applied. A second Ctrl-C is not delayed.
"""

import signal
import threading


class Interrupts:
    """Delays a KeyboardInterrupt from ``hold`` to ``release``, if it ``is_on`` and the script does not handle
    SIGINT itself."""

    def __init__(self, is_on: bool) -> None:
        self._is_on = is_on
        self._is_pending = False

    def hold(self) -> None:
        is_main = threading.current_thread() is threading.main_thread()
        if self._is_on and is_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, self._handle)

    def _handle(self, number: int, frame: object) -> None:
        self._is_pending = not self._is_pending
        if not self._is_pending:
            raise KeyboardInterrupt

    def release(self) -> None:
        if self._is_on and signal.getsignal(signal.SIGINT) == self._handle:
            signal.signal(signal.SIGINT, signal.default_int_handler)
        if self._is_pending:
            self._is_pending = False
            raise KeyboardInterrupt

"""Treats SIGTERM and similar signals as a *notice*: a scheduler's warning before it kills
(docs/launch.md)."""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import socket
import threading
from collections.abc import Callable
from typing import Final

from ftruntime.wire import Loop, closed_in_children
from ftruntime.wire.loop import READ

SIGNALS: Final = (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


class Notice:
    """Calls ``act`` on the event loop when a termination signal (``SIGNALS``) arrives, even while the main
    thread is in native code. This lasts until ``close``, and skips signals that already have a handler. It
    does nothing if the script handles SIGTERM itself, or if it is created outside the main thread."""

    def __init__(self, loop: Loop, act: Callable[[], object]) -> None:
        self._loop = loop
        self._act = act
        self._ends = list[socket.socket]()
        main = threading.current_thread() is threading.main_thread()
        if not main or signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
            return
        self._ends = list(socket.socketpair())
        for end in self._ends:
            end.setblocking(False)
        self._before = signal.set_wakeup_fd(self._ends[1].fileno(), warn_on_full_buffer=False)
        self._signals = [number for number in SIGNALS if signal.getsignal(number) is signal.SIG_DFL]
        for number in self._signals:
            signal.signal(number, self._handle)
        loop.call(lambda: loop.watch(self._ends[0], READ, self._woken))
        closed_in_children(self)  # a forked child must die of SIGTERM, or its parent waits for it at exit

    def _handle(self, number: int, frame: object) -> None:
        """Handle the signal in Python too, in case asyncio has taken over the wakeup descriptor."""
        _drop_closed_terminal()
        self._loop.call(self._act)

    def _woken(self, mask: int) -> None:
        """Read the wakeup descriptor, into which Python writes the number of every signal that it handles."""
        with contextlib.suppress(BlockingIOError):
            if set(self._ends[0].recv(4096)).intersection(self._signals):
                self._act()

    def close(self) -> None:
        """Restore the default handling of signals. Call this on the main thread, after the loop has ended."""
        if self._ends:
            for number in self._signals:
                signal.signal(number, signal.SIG_DFL)
            signal.set_wakeup_fd(self._before)
            for end in self._ends:
                end.close()
            self._ends = []


def _drop_closed_terminal() -> None:
    """Discard the output for a terminal that has hung up, or the script's next ``print`` would raise an error
    before the state is saved."""
    for descriptor in (1, 2):
        try:
            os.write(descriptor, b"")
        except OSError as error:
            if error.errno == errno.EIO:
                with open(os.devnull, "wb") as nowhere:
                    os.dup2(nowhere.fileno(), descriptor)

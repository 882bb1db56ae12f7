"""Treats SIGTERM as a notice, which schedulers send some time before they kill (docs/launch.md)."""

from __future__ import annotations

import contextlib
import signal
import socket
import threading
from collections.abc import Callable

from ftruntime.wire import Loop, closed_in_children
from ftruntime.wire.loop import READ


class Notice:
    """Calls ``act`` on the loop at each SIGTERM, until ``close``, even while the main thread is busy in a
    library. Does nothing if the script has its own handler, or this is not the main thread."""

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
        signal.signal(signal.SIGTERM, self._handle)
        loop.call(lambda: loop.watch(self._ends[0], READ, self._woken))
        closed_in_children(self)  # a forked child must die of SIGTERM, or its parent waits for it at exit

    def _handle(self, number: int, frame: object) -> None:
        """Handle the signal in Python too, in case asyncio has taken over the wakeup descriptor."""
        self._loop.call(self._act)

    def _woken(self, mask: int) -> None:
        """Read the wakeup descriptor, into which Python writes the number of every signal that it handles."""
        with contextlib.suppress(BlockingIOError):
            if signal.SIGTERM in self._ends[0].recv(4096):
                self._act()

    def close(self) -> None:
        """Restore the default handling of SIGTERM. Call this on the main thread, after the loop has ended."""
        if self._ends:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.set_wakeup_fd(self._before)
            for end in self._ends:
                end.close()
            self._ends = []

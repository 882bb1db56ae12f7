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
    does nothing if the script handles SIGTERM itself, or if it is created outside the main thread.

    It takes the signals over from an earlier one that ``is_idle``, and gives them back when it is closed."""

    def __init__(
        self,
        loop: Loop,
        act: Callable[[], object],
        is_idle: Callable[[], bool] = lambda: False,
        saves: bool = True,
    ) -> None:
        self._loop = loop
        self._act = act
        self._is_idle = is_idle
        self._saves = saves
        self._ends = list[socket.socket]()
        self._earlier = earlier = _handling()
        is_free = earlier._is_idle() if earlier else signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
        is_free &= saves or not (earlier and earlier._saves)  # or a probe would cost a job its last save
        if not is_free or threading.current_thread() is not threading.main_thread():
            return
        self._ends = list(socket.socketpair())
        for end in self._ends:
            end.setblocking(False)
        unhandled = [number for number in SIGNALS if signal.getsignal(number) is signal.SIG_DFL]
        self._signals: list[signal.Signals] = earlier._signals if earlier else unhandled
        before = self._take_signals()
        self._before: int = earlier._before if earlier else before
        loop.call(lambda: loop.watch(self._ends[0], READ, self._woken))
        closed_in_children(self)  # a forked child must die of SIGTERM, or its parent waits for it at exit

    def _take_signals(self) -> int:
        for number in self._signals:
            signal.signal(number, self._handle)
        return signal.set_wakeup_fd(self._ends[1].fileno(), warn_on_full_buffer=False)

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
        if self._ends and _handling() in (self, None):
            earlier = self._earlier
            while earlier is not None and not earlier._ends:
                earlier = earlier._earlier
            if earlier is not None:
                earlier._take_signals()
            else:
                for number in self._signals:
                    signal.signal(number, signal.SIG_DFL)
                signal.set_wakeup_fd(self._before)
        for end in self._ends:
            end.close()
        self._ends = []


def _handling() -> Notice | None:
    owner = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    return owner if isinstance(owner, Notice) else None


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

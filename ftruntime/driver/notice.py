"""Treats SIGTERM and similar signals as a *notice*: a scheduler's warning before it kills
(docs/cluster.md)."""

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
    does nothing if the script handled SIGTERM before any driver did, or outside the main thread.

    is_saving:  whether its driver takes part in a last save that does not hang
    """

    def __init__(self, loop: Loop, act: Callable[[], object], is_saving: Callable[[], bool] = bool) -> None:
        self.is_saving = is_saving
        self.tell: Callable[[], None] = lambda: loop.call(act)
        self.may_exit = threading.Event()  # its driver needs the process no longer
        self._handler: _Handler | None = None
        # The script may have replaced SIGTERM alone, and a process must not get a second handler.
        handlers = (one for one in map(signal.getsignal, SIGNALS) if isinstance(one, _Handler))
        existing = next((one for one in handlers if one.signals), None)
        if (existing or _is_free(signal.SIGTERM)) and threading.current_thread() is threading.main_thread():
            self._handler = handler = existing or _Handler()
            if _is_free(signal.SIGTERM):
                signal.signal(signal.SIGTERM, handler)
            handler.woken(READ)  # a signal that the script has handled since the last job is no notice
            handler.notices = [*handler.notices, self]
            loop.call(lambda: loop.watch(handler.wakeups, READ, handler.woken))

    def wait_for_others(self, seconds: float) -> None:
        """Block until the process's other drivers have saved too, or have not been saving for ``seconds``."""
        self.may_exit.set()
        for notice in self._handler.notices if self._handler else ():
            notice.tell()  # it may be younger than the signal
            while not notice.may_exit.wait(seconds) and notice.is_saving():
                pass

    def is_any_saving(self) -> bool:
        """Whether any driver of the process is saving."""
        return any(notice.is_saving() for notice in (self._handler.notices if self._handler else ()))

    def close(self) -> None:
        """Give the signals back, if this is the last. Call it on the main thread, once the loop has ended."""
        self.may_exit.set()
        if (handler := self._handler) is not None:
            handler.notices = [notice for notice in handler.notices if notice is not self]
            # A script that has replaced the handler may still call it, or put it back.
            if not handler.notices and _is_free(signal.SIGTERM):
                handler.close()


class _Handler:
    """The process's one handler of ``SIGNALS``, which tells all open ``notices``."""

    def __init__(self) -> None:
        self.notices: list[Notice] = []  # replaced and never changed, because other threads read it
        self.wakeups, self._writer = socket.socketpair()
        self.wakeups.setblocking(False)
        self._writer.setblocking(False)
        self.signals = [number for number in SIGNALS if _is_free(number)]
        self._before = signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        for number in self.signals:
            signal.signal(number, self)
        closed_in_children(self)  # a forked child must die of SIGTERM, or its parent waits for it at exit

    def __call__(self, number: int, frame: object) -> None:
        """Handle the signal in Python too, in case asyncio has taken over the wakeup descriptor."""
        if not self.notices:  # it stands for the default that it has replaced
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)
        _drop_closed_terminal()
        for notice in self.notices:
            notice.tell()

    def woken(self, mask: int) -> None:
        """Read the wakeup descriptor, into which Python writes the number of every signal that it handles."""
        with contextlib.suppress(BlockingIOError):
            if set(self.wakeups.recv(4096)).intersection(self.signals):
                for notice in self.notices:
                    notice.tell()

    def close(self) -> None:
        self.notices = []
        if self.signals:
            signal.set_wakeup_fd(self._before)
        while self.signals:
            if signal.getsignal(number := self.signals.pop()) is self:
                signal.signal(number, signal.SIG_DFL)
        self.wakeups.close()
        self._writer.close()


def _is_free(number: int) -> bool:
    found = signal.getsignal(number)
    return found is signal.SIG_DFL or isinstance(found, _Handler)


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

"""The loop of one control thread: sockets, timers, and work that other threads hand over.

It sleeps in the kernel, without the GIL, until an event occurs. Callbacks must not block: a socket that is
not ready is watched, and long work goes to another thread.

Timers count the time for which the process has run. Otherwise a stopped process that resumes would time out
on all peers at once, before reading the messages that they sent meanwhile.
"""

import heapq
import itertools
import math
import selectors
import socket
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from .fork import closed_in_children

LATE_S: Final = 0.5  # behind the next timer: the process did not run meanwhile
READ: Final = selectors.EVENT_READ
WRITE: Final = selectors.EVENT_WRITE
Act = Callable[[], object]


class Timer:
    """A callback that runs at ``due`` (seconds of ``Loop.now``), unless it is cancelled before. After a
    suspension of the process, it runs within ``delay_s``."""

    __slots__ = ("act", "delay_s", "due")

    def __init__(self, due: float, act: Act, delay_s: float = math.inf) -> None:
        self.due = due
        self.delay_s = delay_s
        self.act: Act | None = act

    def cancel(self) -> None:
        self.act = None


class Loop:
    """An event loop for sockets and timers. Any thread may use ``call``; only its own may use the rest."""

    def __init__(self) -> None:
        self._selector = closed_in_children(selectors.DefaultSelector())
        self._timers: list[tuple[float, int, Timer]] = []
        self._order = itertools.count()
        self._handed: deque[Act] = deque()
        self._soon: deque[Act] = deque()
        self._wake_in, self._wake_out = socket.socketpair()
        for end in (self._wake_in, self._wake_out):
            closed_in_children(end).setblocking(False)
        self._keys: dict[int, selectors.SelectorKey] = {}  # by descriptor; the selector's own map is slow
        self.watch(self._wake_in, READ, self._woken)
        self._running, self._sleeps = True, False
        self._mark = (self.now(), 0.0)  # when timers last fired, and the thread's CPU time then
        self._was_late = False
        self.on_pause: Act = lambda: None  # called when the process resumes after being stopped
        self.patience = 1.0  # multiplies the time limits of dialling and of handshakes

    now = staticmethod(time.monotonic)

    # -- from any thread -----------------------------------------------------------------------

    def call(self, act: Act) -> None:
        """Queue ``act`` for the loop's thread. Calls run in the order in which they were queued."""
        self._handed.append(act)
        if not self._sleeps:
            return  # the loop checks the queue before it sleeps (!)
        try:
            self._wake_out.send(b"\0")
        except BlockingIOError, OSError:
            return  # the pipe is full of wake-ups, or the loop has ended

    def _woken(self, mask: int) -> None:
        try:
            while len(self._wake_in.recv(4096)) == 4096:
                pass
        except BlockingIOError:
            pass

    # -- on the loop's thread ------------------------------------------------------------------

    def soon(self, act: Act) -> None:
        """Call ``act`` at the end of this iteration of the loop, after its sockets and timers were served."""
        self._soon.append(act)

    def after(self, seconds: float, act: Act) -> Timer:
        timer = Timer(self.now() + seconds, act, seconds)
        heapq.heappush(self._timers, (timer.due, next(self._order), timer))
        return timer

    def watch(self, sock: socket.socket | int, mask: int, act: Callable[[int], object]) -> None:
        """Call ``act(mask)`` whenever ``sock`` (or another descriptor) is ready for any of ``mask``; called
        again, it changes the mask."""
        number = sock if isinstance(sock, int) else sock.fileno()
        change = self._selector.modify if number in self._keys else self._selector.register
        self._keys[number] = change(sock, mask, act)

    def forget(self, sock: socket.socket | int) -> None:
        """Stop watching ``sock``, without closing it."""
        try:
            del self._keys[self._selector.unregister(sock).fd]
        except KeyError, ValueError:
            return

    def descriptors(self) -> list[int]:
        """Return those that are watched. Any thread may call this."""
        return list(self._keys)

    def run(self) -> None:
        """Run until ``stop``; then close what the loop itself has opened."""
        self._mark = (self.now(), time.thread_time())
        try:
            while self._running:
                self.turn()
        finally:
            self._selector.close()
            self._wake_in.close()
            self._wake_out.close()

    def stop(self) -> None:
        self._running = False

    def turn(self) -> None:
        """Wait for the next events and handle all of them."""
        self._sleeps = True  # before the queue is checked: see ``call``
        patience, begin = self._patience(), self.now()
        ready = self._selector.select(patience)
        self._sleeps = False
        asleep = self.now() - begin
        for key, mask in ready:
            if self._keys.get(key.fd) is key:  # or an earlier callback has changed its watch
                key.data(mask)
        for _ in range(len(self._handed)):
            self._handed.popleft()()
        self._notice_pause(asleep if patience is None else min(asleep, patience))
        self._fire()
        while self._soon and self._running:
            self._soon.popleft()()

    def _patience(self) -> float | None:
        if self._handed or self._soon:
            return 0.0
        while self._timers and self._timers[0][2].act is None:
            heapq.heappop(self._timers)
        return max(0.0, self._timers[0][0] - self.now()) if self._timers else None

    def _notice_pause(self, slept: float) -> None:
        """Detect that the process was suspended, and postpone all timers by the time that it did not run.

        A suspension shows as elapsed time that was neither CPU time nor the intended sleep ``slept``. The
        postponement includes that sleep, because the suspension may have begun during it. Timers are not
        postponed in two consecutive calls, or they would never fire on an overloaded machine.
        """
        mark = (self.now(), time.thread_time())
        passed, worked = mark[0] - self._mark[0], mark[1] - self._mark[1]
        self._mark = mark
        late = passed - worked - slept > LATE_S and not self._was_late
        self._was_late = late
        if late:
            self._put_off(passed - worked)

    def _put_off(self, seconds: float) -> None:
        pending = [(order, timer) for _, order, timer in self._timers if timer.act is not None]
        now = self.now()
        for _, timer in pending:  # one that was set after the suspension must not wait that long again
            timer.due = min(timer.due + seconds, now + timer.delay_s)
        self._timers = sorted((timer.due, order, timer) for order, timer in pending)  # which is a heap
        self.on_pause()

    def _fire(self) -> None:
        now = self.now()
        while self._timers and self._timers[0][0] <= now and self._running:
            act = heapq.heappop(self._timers)[2].act
            if act is not None:
                act()

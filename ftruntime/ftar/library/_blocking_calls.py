"""Makes calls that wait for a peer on another thread, so that a round can end without them.

torch waits inside the calls that connect a group or ask a store, and nothing can interrupt it there. A peer
whose host or queue pair has died sends no reset, so such a call lasts until its own timeout.
"""

import contextlib
import queue
import time
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError, wait
from typing import Any, Final, NamedTuple

from ftruntime.ftar.waiting import Pace
from ftruntime.protocol.errors import ErrorClass, ErrorReport
from ftruntime.seams import Failure
from ftruntime.system.threads import RankThread

POLL_S: Final = 0.02
GRACE_S: Final = 0.1  # a call to a live peer returns sooner, and so keeps its connection
CLOSE_S: Final = 1.0


class Abandoned(Failure):
    """Raised when a round ends while one of its calls still runs. What that call uses is not free."""

    def __init__(self) -> None:
        super().__init__(ErrorReport(ErrorClass.TRANSIENT, "the round was given up"))


class _Call(NamedTuple):
    function: Callable[[], Any]
    release: Callable[[Any], object]
    outcome: Future[Any]

    def run(self) -> None:
        try:
            result = self.function()
        except Exception as error:
            with contextlib.suppress(InvalidStateError):
                self.outcome.set_exception(error.with_traceback(None))
            return
        try:
            self.outcome.set_result(result)
        except InvalidStateError:
            self.release(result)


class BlockingCalls:
    """Runs calls one after another on a thread, which is replaced when a call is abandoned."""

    def __init__(self) -> None:
        self._inbox: queue.SimpleQueue[_Call | None] | None = None
        self._threads: list[RankThread] = []

    def run[T](
        self,
        function: Callable[[], T],
        given_up: Callable[[], bool],
        release: Callable[[T], object] = lambda result: None,
    ) -> T:
        """Return ``function()``, which must have a timeout of its own. Raises Abandoned soon after
        ``given_up()`` is true. A result that comes later is passed to ``release``."""
        if self._inbox is None:
            self._inbox = queue.SimpleQueue()
            thread = RankThread(target=_serve, args=(self._inbox,), name="ft-sums-call", daemon=True)
            self._threads = [*filter(RankThread.is_alive, self._threads), thread]
            thread.start()
        outcome: Future[T] = Future()
        self._inbox.put(_Call(function, release, outcome))
        while wait([outcome], max(POLL_S, Pace.idle_s)).not_done:
            if given_up() and wait([outcome], GRACE_S).not_done and outcome.cancel():
                self._dismiss_thread()
                raise Abandoned
        try:
            return outcome.result()
        finally:
            del outcome  # a cycle through its exception would keep the round's memory alive

    def _dismiss_thread(self) -> None:
        if self._inbox is not None:
            self._inbox.put(None)
        self._inbox = None

    def close(self) -> None:
        """Wait briefly for the threads. One that returns from torch while Python exits aborts the process."""
        self._dismiss_thread()
        until_s = time.monotonic() + CLOSE_S
        for thread in self._threads:
            thread.join(max(0.0, until_s - time.monotonic()))


def _serve(inbox: queue.SimpleQueue[_Call | None]) -> None:
    while (call := inbox.get()) is not None:
        call.run()
        del call

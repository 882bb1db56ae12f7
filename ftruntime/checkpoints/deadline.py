"""Puts a time limit on a call to the storage, which can block for ever on a dead mount or server."""

from collections.abc import Callable
from concurrent.futures import Future
from typing import Final

from ftruntime.system.threads import RankThread

CALL_S: Final = 30.0  # for one request, with all retries of its client
SLOWEST_BPS: Final = 1e6  # a request may take longer by the time that its bytes need at this rate
JOIN_S: Final = 5.0  # for what a replica reads before it joins a running job, and can do without


def within[T](seconds: float, act: Callable[[], T]) -> T:
    """Return the result of ``act()``, or raise TimeoutError after ``seconds``.

    A call to the storage cannot be interrupted. So ``act`` runs in a thread of its own, and may still take
    effect after the timeout.
    """
    outcome: Future[T] = Future()

    def run() -> None:
        try:
            outcome.set_result(act())
        except BaseException as error:
            outcome.set_exception(error)

    thread = RankThread(target=run, name="ft-storage", daemon=True)
    thread.start()
    thread.join(seconds)
    if not outcome.done():
        raise TimeoutError(f"the storage has not answered within {seconds:.0f} s")
    return outcome.result()


def request[T](act: Callable[[], T], size_bytes: int = 0) -> T:
    """Run ``act``, which moves ``size_bytes``, within the time limit of one request."""
    return within(CALL_S + size_bytes / SLOWEST_BPS, act)

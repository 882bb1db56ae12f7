"""Helpers for all-reduce back ends: polling with back-off, waiting for gradients, and reporting failures."""

import time
from collections.abc import Callable, Iterator
from typing import Any, Final

from ftruntime.protocol.errors import ErrorClass, ErrorReport
from ftruntime.protocol.ids import Replica
from ftruntime.seams import Failure, Summing

from .device.cuda_driver import has_passed

__all__ = ["Failure", "as_they_come", "check_given_up", "failure", "first_line", "is_there", "rest"]

BACKOFF_S: Final = (0.0,) * 30 + (20e-6,) * 30 + (100e-6,) * 30  # between the first idle polls
IDLE_S: Final = 1e-3  # between later ones
DOZE_S: Final = 0.1  # between looks at the neighbours and the device, while this rank computes
URGENT_BUCKETS: Final = 2  # the last gradients, and the totals of the loss
MESSAGE_CHARACTERS: Final = 600


class Pace:
    """Sets how often waiting threads poll. On a real host each has its own core. A run on mock GPUs has many
    ranks on each core, which their polling alone would saturate, so it sets a longer ``idle_s``."""

    idle_s = IDLE_S

    @classmethod
    def sleep_s(cls, idle: int, first_s: tuple[float, ...]) -> float:
        """Return the seconds to sleep after ``idle`` empty polls in a row. ``first_s`` is the initial
        back-off schedule. It is ignored if polling was slowed down, as it is on mock GPUs."""
        if cls.idle_s > IDLE_S:
            return min(cls.idle_s, IDLE_S * (1 << min(idle, 12)))
        return first_s[idle] if idle < len(first_s) else IDLE_S


def failure(kind: ErrorClass, reason: str, accused: tuple[Replica, ...] = ()) -> Failure:
    return Failure(ErrorReport(kind, reason, accused))


def flush_failed(status: int) -> ErrorReport:
    return ErrorReport(ErrorClass.LOCAL_FATAL, f"CUDA error {status} in the flush of RDMA writes")


def check_given_up(given_up: Callable[[], bool]) -> None:
    """Raise Failure if the caller of the all-reduce has given up the round."""
    if given_up():
        raise failure(ErrorClass.TRANSIENT, "the round was given up")


def is_there(wanted: Summing, bucket: int) -> bool:
    """Return whether the device has computed the gradient of ``bucket``, and its output buffer is free.

    Until then, this rank must tell waiting neighbours that it is still computing, and must not start its own
    timeouts (!). Raises Failure if the device has failed.
    """
    if bucket >= wanted.ready or not _has_passed(wanted.begins):
        return False
    if (event := wanted.event(bucket)) is None:
        return True
    # A replica gives its rounds up before it aborts its collectives, whose garbage then passes as finished.
    return _has_passed(event) and not wanted.given_up()


def _has_passed(event: Any) -> bool:
    try:
        return event is None or has_passed(event)
    except RuntimeError as error:  # from any earlier device work
        raise failure(ErrorClass.LOCAL_FATAL, f"the device has failed: {first_line(error)}") from None


def as_they_come(wanted: Summing) -> Iterator[int]:
    """Yield the number of each bucket, in order, as soon as its gradient is ready. Raises Failure if the
    round is given up."""
    for bucket in range(len(wanted.sums)):
        idle = 0
        while not is_there(wanted, bucket):
            check_given_up(wanted.given_up)
            idle = await_gradient(wanted, bucket, idle)
        yield bucket


def await_gradient(wanted: Summing, bucket: int, idle: int, most_s: float = DOZE_S) -> int:
    """Sleep briefly while the gradient of ``bucket`` is not ready. ``idle`` counts the empty polls so far and
    sets the back-off; its new value is returned for the next call.

    Polling would take the GIL from the training thread, so this waits on the event ``wanted.news``.
    Completion on the device does not set that event, but noticing it late costs nothing while the backward
    pass runs.
    """
    if wanted.news is None:
        return rest(idle)
    if wanted.ready == len(wanted.sums):  # the host is far ahead, and only the last buckets are urgent
        time.sleep(Pace.sleep_s(idle, BACKOFF_S if bucket >= wanted.ready - URGENT_BUCKETS else ()))
        return idle + 1
    is_queued = bucket < wanted.ready
    sleep_s = min(IDLE_S * (1 + idle / 4), most_s) if is_queued else most_s
    wanted.news.wait(max(sleep_s, Pace.idle_s))
    wanted.news.clear()
    return idle + 1 if is_queued and wanted.ready < len(wanted.sums) else 0


def first_line(error: BaseException) -> str:
    """Return the first line of an exception's message, or the name of its type if it has none."""
    return (str(error).splitlines() or [type(error).__name__])[0]


def one_line(error: BaseException) -> str:
    """Return an exception's whole message on one line. NCCL's gives the cause last, before torch's stack."""
    message = str(error).partition("\nException raised from")[0]
    return " ".join(message.split())[:MESSAGE_CHARACTERS] or type(error).__name__


def rest(idle: int) -> int:
    """Sleep after ``idle`` consecutive polls that found nothing, and return ``idle + 1``. The first sleeps
    are short; later ones are longer, to free the core."""
    time.sleep(Pace.sleep_s(idle, BACKOFF_S))
    return idle + 1

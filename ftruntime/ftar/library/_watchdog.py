"""Follows the collectives of a round, and aborts them from a thread of its own if they stall.

Note [A collective that waits on the GPU]
NCCL's kernel runs until all members have come. ``torch.cuda.synchronize()``, ``cudaFree`` and the loading of
a kernel wait for it, so the script may never reach its last bucket. The thread that sums can be stuck too:
torch holds its allocator's lock during ``cudaFree``, and the driver may block all calls. So the deadline
belongs to a thread that allocates nothing, and that calls CUDA only after the driver has answered. That
thread needs the GIL, which ``torch.accelerator.empty_cache`` keeps while it waits.
"""

import contextlib
import threading
import time
from collections.abc import Callable
from typing import Any, Final

import torch

from ftruntime.ftar._deadline import Deadline
from ftruntime.ftar.device.stream import thread_setup
from ftruntime.ftar.waiting import Failure, check_given_up, failure, is_there, one_line
from ftruntime.health.gpu_health import is_driver_blocked
from ftruntime.protocol.errors import ErrorClass, ErrorReport
from ftruntime.seams import Summing
from ftruntime.system.threads import RankThread

from .rendezvous import Rendezvous

LOOK_S: Final = 0.2  # between looks, unless the limit is short
MIN_LOOKS: Final = 10  # within the limit
GRACE_S: Final = 0.2  # for the thread that sums to leave NCCL and abort by itself, which NCCL prefers


class Works:
    """Counts the collectives of a round. One thread starts them, and any may check them off.

    started:     how many have been started, including one whose call has not returned
    moved_s:     when one last started or finished
    connects:    whether the call for the newest may wait for the other members, to connect
    is_patient:  whether a member that is late gets extra time
    """

    def __init__(self) -> None:
        self._handles: list[Any] = []  # None for those that have finished
        self.started = 0
        self.finished = 0
        self.moved_s = time.monotonic()
        self.connects = False
        self.is_patient = False
        self._launching = threading.Lock()

    def start(self, begin: Callable[[], Any], connects: bool) -> None:
        """Add the collective whose work handle ``begin`` returns."""
        self.connects = connects
        self.started += 1  # the call can block after it has launched the kernel
        self.moved_s = time.monotonic()
        with self._launching:
            self._handles.append(begin())

    def check_off_beside_launches(self, held_s: float) -> bool:
        """Do ``check_off`` from another thread, or return False during a launch. torch could then keep NCCL's
        "in progress" as the communicator's state for good, and later errors would show only as timeouts.

        That is the smaller loss once a launch has been held for ``held_s``, perhaps by an earlier collective.
        """
        if not self._launching.acquire(blocking=False):
            return not self.connects and time.monotonic() - self.moved_s > held_s and self.check_off()
        try:
            return self.check_off()
        finally:
            self._launching.release()

    def check_off(self) -> bool:
        """Count the leading collectives that have ended, and return whether the next is known to run. Raises
        Failure if one has failed."""
        try:
            while (number := self.finished) < len(self._handles):
                if (work := self._handles[number]) is not None:
                    if not work.is_completed():
                        return True
                    work.wait()  # raises the error of one that only counts as completed
                self._handles[number], self.finished, self.moved_s = None, number + 1, time.monotonic()
        except RuntimeError as error:
            raise failure(ErrorClass.PEER_LOST, f"all-reduce: {one_line(error)}") from None
        return False


def may_await_body(wanted: Summing, works: Works, rendezvous: Rendezvous) -> bool:
    """Return whether ``works`` may wait for a member that starts one of them only after its loop's body. That
    member is not late until this one has started its own last collective."""
    return works.started < len(wanted.sums) and rendezvous.has_shorter_pass(wanted, works.started)


class Watchdog:
    """Fails the ``with`` block in which ``works`` sum ``wanted``, if for ``limit_s`` a collective waits and
    nothing else happens: none starts or ends, and the device completes no gradient. It waits on while
    ``may_await_body``. If ``works.is_patient``, a member that is late gets ``extra_s`` more.

    The block must poll ``given_up``. If it does not end soon after that is true, ``abort`` is called.
    """

    def __init__(
        self,
        wanted: Summing,
        works: Works,
        rendezvous: Rendezvous,
        *,
        device: torch.device,
        limit_s: float,
        extra_s: float,
        abort: Callable[[], object],
    ) -> None:
        self._wanted = wanted
        self._works = works
        self._rendezvous = rendezvous
        self._set_up = thread_setup(device)
        self._limit_s = limit_s
        self._extra_s = extra_s
        self._abort = abort
        self._computed = 0  # the leading buckets whose gradients the device has completed
        self._report: ErrorReport | None = None
        self._has_ended = threading.Event()
        self._thread = RankThread(target=self._run, name="ft-sums-watchdog", daemon=True)

    def given_up(self) -> bool:
        return self._report is not None or self._wanted.given_up()

    def __enter__(self) -> Watchdog:
        self._thread.start()
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._has_ended.set()
        self._thread.join()
        may_follow = isinstance(error, Failure) and error.report.error_class < ErrorClass.LOCAL_FATAL
        # Also without an error, because aborted collectives pass as finished.
        if self._report is not None and (error is None or may_follow):
            raise Failure(self._report) from None

    def _run(self) -> None:
        try:
            self._watch()
        except Failure as error:
            self._report = error.report
            if not self._has_ended.wait(GRACE_S):
                with contextlib.suppress(RuntimeError):  # the thread that sums tries again, and reports it
                    self._abort()

    def _watch(self) -> None:
        """Return when the block has ended. Raises Failure if it must end."""
        wanted, works = self._wanted, self._works
        started = finished = published = 0  # at the last look
        progress = (0, 0, 0)
        has_ended_pass = is_extended = False
        deadline = Deadline(self._limit_s, time.monotonic())
        while not self._has_ended.wait(min(LOOK_S, self._limit_s / MIN_LOOKS)):
            if works.finished < works.started:
                check_given_up(wanted.given_up)
            # Only a collective that has been unfinished since the last look is worth a question to CUDA.
            is_running = works.finished == finished < started and self._ask_device()
            is_waiting = works.finished == finished < started
            started, finished = works.started, works.finished
            if published != (count := started if is_waiting else 0):
                published = count
                self._rendezvous.say(wanted, "started", published)
            before, progress = progress, (started, finished, self._computed)
            early = wanted.early()
            if progress == before and not has_ended_pass and 0 < early <= started < len(wanted.sums):
                has_ended_pass = True
                self._rendezvous.say(wanted, "early", early)
            is_overdue = progress == before and is_waiting and deadline.has_passed(time.monotonic())
            if (
                progress != before
                or not is_waiting
                or (is_overdue and may_await_body(wanted, works, self._rendezvous))
            ):
                deadline, is_extended = Deadline(self._limit_s, time.monotonic()), False
            elif is_overdue and not is_extended and self._spares_a_member(finished):
                deadline, is_extended = Deadline(self._extra_s, time.monotonic()), True
            elif is_overdue:
                # A blocked driver or a slow connection is no fault, unless some member is missing.
                self._rendezvous.accuse_late(wanted, finished)
                if is_running:
                    raise failure(ErrorClass.PEER_LOST, f"all-reduce: timed out after {self._limit_s:g} s")

    def _spares_a_member(self, finished: int) -> bool:
        wanted = self._wanted
        return self._works.is_patient and self._rendezvous.has_late_member(wanted, finished)

    def _ask_device(self) -> bool:
        """Update the counts, unless the driver is blocked. Return whether a collective is known to run."""
        if is_driver_blocked():
            return False
        self._set_up()
        while is_there(self._wanted, self._computed):
            self._computed += 1
        return self._works.check_off_beside_launches(self._limit_s / 2)

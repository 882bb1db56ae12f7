"""Makes an all-reduce's CUDA calls on a separate thread: event queries, launches and the wait for kernels.

Any CUDA call can block while another thread loads a kernel or synchronises the device. The threads that move
chunks, answer neighbours and abort a round must go on meanwhile. On a CPU no thread is needed.
"""

import queue
import threading
import time
from collections.abc import Callable
from typing import Final

from ftruntime.ftar._deadline import Deadline
from ftruntime.ftar.waiting import DOZE_S, Pace, await_gradient, failure, first_line, is_there, rest
from ftruntime.protocol.errors import ErrorClass
from ftruntime.seams import Failure, Summing
from ftruntime.system.threads import RankThread

from .engine import Engine
from .stream import thread_setup

WATCH_S: Final = 20e-3  # between checks of the device when all buckets are summed
# A kernel without work ends after 20 ms, or later if polling is slowed. A chunk of 8 MiB takes less time from
# 4 Gbit/s on, so a ring that flows needs one launch for each bucket.
IDLE_POLLS: Final = 20
FEED_BACKOFF_S: Final = (50e-6, 100e-6, 200e-6, 400e-6)


class KernelLauncher:
    """Launches the kernels of ``engine``, which must end within ``limit_s`` of an abort."""

    def __init__(self, engine: Engine, limit_s: float) -> None:
        self._engine = engine
        self._limit_s = limit_s
        self._round: tuple[Summing, Callable[[int], object]] | None = None
        self._failure: Failure | None = None
        self._stopping = threading.Event()
        self._stopped = threading.Event()
        self._has_launched = threading.Event()
        self._inbox: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self.launched = 0
        if not engine.on_host:
            engine.flags.set_idle_limit(IDLE_POLLS * Pace.idle_s)
            RankThread(target=self._run, name="ftar-launch", daemon=True).start()

    def begin(self, wanted: Summing, launch: Callable[[int], object], wakes: bool = True) -> None:
        """Have ``launch`` called for each bucket, in order, once the device has computed its gradient.
        Without ``wakes``, only the last one ends a ``doze`` on a GPU."""
        self._wakes = wakes
        self._round = (wanted, launch)
        self.launched = 0
        if not self._engine.on_host:
            self._stopping.clear()
            self._stopped.clear()
            self._inbox.put(thread_setup(self._engine.device))

    def poll(self) -> None:
        """Signal to the kernel that its host is alive; call this often. Raises Failure if a launch failed or
        the kernel gave up waiting."""
        self._engine.flags.pulse()
        if self._engine.on_host:
            self._launch_ready()
        if self._failure is not None:
            raise self._failure
        if self._engine.expired:
            reason = f"the kernel gave up: its host did not run for {self._limit_s:g} s"
            raise failure(ErrorClass.TRANSIENT, reason)

    def doze(self) -> bool:
        """Wait up to ``DOZE_S`` until another bucket is ready to launch or has been launched. Return False at
        once if all buckets are launched, or if the all-reduce request has no event that signals new
        buckets."""
        assert self._round is not None, "no round has begun"
        wanted = self._round[0]
        if wanted.news is None or self.launched == len(wanted.sums):
            return False
        if self._engine.on_host:
            if self.launched == wanted.ready:
                await_gradient(wanted, self.launched, 0)
        else:
            self._has_launched.wait(max(DOZE_S, Pace.idle_s))
            self._has_launched.clear()
        return True

    def end(self) -> None:
        """Wait for the kernels to end after the engine's abort, and finish the round. Raises Failure if they
        hang or have failed."""
        if self._engine.on_host:
            self._await_kernels()
        elif self._round is not None:
            self._stopping.set()
            if (news := self._round[0].news) is not None:
                news.set()
            deadline = Deadline(self._limit_s, time.monotonic())
            while not self._stopped.wait(deadline.longest_gap_s):
                if deadline.has_passed(time.monotonic()):
                    raise self._hung()
            if self._failure is not None:
                raise self._failure
        self._round = None
        self._engine.finish()

    def close(self) -> None:
        self._stopping.set()
        self._inbox.put(None)

    def _run(self) -> None:
        while (set_up := self._inbox.get()) is not None:
            try:
                set_up()
                self._serve_round()
            except Failure as error:
                self._failure = error
            except Exception as error:
                self._failure = failure(ErrorClass.LOCAL_FATAL, f"a launch failed: {first_line(error)}")
            self._stopped.set()

    def _serve_round(self) -> None:
        assert self._round is not None, "no round has begun"
        idle = unfed = 0
        while not self._stopping.is_set():
            before = self.launched
            is_last = self._launch_ready()
            if self._engine.feed() or before != self.launched:
                idle = unfed = 0
            is_summing = not self._engine.complete_up_to(self.launched - 1)
            most_s = self._engine.fed_for_s(IDLE_POLLS * Pace.idle_s) if is_summing else DOZE_S
            if not most_s:
                self._stopping.wait(Pace.sleep_s(unfed, FEED_BACKOFF_S))
                unfed += 1
            elif is_last:
                self._stopping.wait(max(min(WATCH_S, most_s), Pace.idle_s))
            else:
                idle = await_gradient(self._round[0], self.launched, idle, most_s)
        self._await_kernels()

    def _launch_ready(self) -> bool:
        """Launch the buckets that have become ready, and return whether all buckets are launched."""
        assert self._round is not None, "no round has begun"
        wanted, launch = self._round
        while self.launched < len(wanted.sums) and is_there(wanted, self.launched):
            launch(self.launched)
            self.launched += 1
            if self._wakes or self.launched == len(wanted.sums):
                self._has_launched.set()
        if (error := self._engine.broken) is not None:
            raise failure(ErrorClass.LOCAL_FATAL, f"a kernel failed: {first_line(error)}")
        return self.launched == len(wanted.sums)

    def _await_kernels(self) -> None:
        deadline = Deadline(self._limit_s, time.monotonic())
        idle = 0
        while not self._engine.ended:
            if deadline.has_passed(time.monotonic()):
                raise self._hung()
            idle = rest(idle)

    def _hung(self) -> Failure:
        reason = f"a kernel or a call to the device has not ended {self._limit_s:g} s after its round"
        return failure(ErrorClass.LOCAL_FATAL, reason)

"""Shows the launcher what a rank does between an error and its exit (``launch/rules/_blocked_exit.py``).

A script may handle its error for minutes, even in silence, or go on after it. So a rank only *waits* while:

    its thread is in                                 and
    -----------------------------------------------  ------------------------------------------------
    one call of ``torch.distributed``                nothing more
    Python's wait for other threads or processes     the script has ended with an error

Work of the script's other threads, such as an upload, counts as an advance. The watchdog cannot report this,
since it ends with Python's thread pools, before that wait. An upload may also be silent, as between its
retries. So beside a thread or a process that Python would wait for, a rank only waits once all of the
script's threads wait for each other. An error is shown only until the script has caught it and left its
handler.

Without a Trainer, or in a loop that calls ``next``, nothing tells a handler that leaves the loop from one
that waits for a slow rank and goes on. Such a rank shows its error, but no wait. So the error only names the
failure when the limit for a hang has ended the replica.
"""

import contextlib
import enum
import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

from ftruntime.health.failure_record import FailureRecord, finished_record
from ftruntime.health.heartbeat import Cleanup, RankError, Slot
from ftruntime.health.limits import hang_seconds
from ftruntime.health.step_count import step_counter
from ftruntime.launch.rules.stalls import LEAST_S
from ftruntime.observe._error_lines import cause_and_status, line_of, line_of_script
from ftruntime.observe.activity import ExitWait, awaits_thread, exit_wait, frame_of, handled_error
from ftruntime.system.threads import RankThread, use_device

from . import traffic
from .families import WORKING_BYTES_PER_S, WORKING_SHARE

TICK_S: Final = 1.0
FLUSH_TICKS: Final = 5  # of a wait, after which the script's output is flushed, since a kill would lose it
OWN_THREADS: Final = "ft-"  # begins the names of the runtime's thread pools
IDLE_POOL: Final = ("concurrent.futures.thread", "_worker")  # a pool keeps the threads that it has used
SCAN_SHARE: Final = 0.1  # of what counts as work; the launcher must not take the watch itself for work
_NOTED: Final = "_fthsdp_noted_at"  # marks an error, since a reference to it would keep tensors alive
_SEEN: Final = "_fthsdp_seen_at_step"  # marks a handled error, to show if the script trains on in its handler

_Totals = dict[tuple[object, str], float]


class _Stage(enum.Enum):
    UNKNOWN = enum.auto()  # there is no Trainer, or the script would leave its loop unnoticed
    IN_LOOP = enum.auto()
    OUTSIDE = enum.auto()


class ExitWatch:
    """Reports on this rank while its script is not known to be in the training loop.

    error:        what has ended the loop or the script; of errors that follow from each other, the first
    has_ended:    the script is over, so nothing will catch that error
    own_sockets:  returns the descriptors of the runtime's connections, whose traffic is no work of the script
    """

    def __init__(self) -> None:
        self._pid = 0
        self._slot: Slot | None = None
        self._lock = threading.Lock()
        self._describe: Callable[[BaseException], RankError] = _describe_without_trainer
        self.error: RankError | None = None
        self._handled: RankError | None = None  # outside the loop, no hook sees an error before its handler
        self._thread = 0
        self._stage = _Stage.UNKNOWN
        self._is_needed = threading.Event()
        self.has_ended = self._is_watching = self._waits = self._is_caught = False
        self._ticks = self._advances = self._waited_ticks = 0
        self._work = _OtherWork()
        self.own_sockets: Callable[[], Iterable[int]] = tuple

    def start(self) -> None:
        """Begin to watch the main thread of a script that may never make a Trainer."""
        self._open_slot()
        self._enter(_Stage.UNKNOWN, threading.main_thread().ident)
        self._start_watching()

    def open(self, describe: Callable[[BaseException], RankError]) -> None:
        """Note that the script makes a Trainer, which can ``describe`` its errors."""
        self._describe = describe
        self._open_slot()
        self._goes_on()

    def _open_slot(self) -> None:
        if self._pid != os.getpid():
            with contextlib.suppress(OSError, ValueError):  # no launcher has started this process
                self._slot, self._pid = Slot.own(), os.getpid()

    def before_loop(self) -> None:
        self._enter(_Stage.OUTSIDE)

    def in_loop(self, shows_its_end: bool) -> None:
        """Note that the script asks for steps, also after it has caught an error."""
        self.error, self.has_ended = None, False
        self._goes_on()
        self._enter(_Stage.IN_LOOP if shows_its_end else _Stage.UNKNOWN)

    def _goes_on(self) -> None:
        if (handled := sys.exception()) is not None:
            vars(handled)[_SEEN] = None

    def left_loop(self) -> None:
        if self._stage is not _Stage.OUTSIDE:
            self._begin()

    def failed(self, error: BaseException, has_ended: bool) -> None:
        """Note an ``error`` of the calling thread. If it ``has_ended`` the script, nothing will catch it."""
        if self._pid == os.getpid():
            self.error = self._handled or self.error  # the wait in its handler may have timed out
            if not (self._follows(error) or self._follows(sys.exception())):
                self.error = self._note(error)
            self.has_ended, self._is_caught = has_ended, False
            self._begin()

    def succeeded(self) -> None:
        """Note that the script has ended well, whatever it has caught before."""
        self.error, self.has_ended = None, True
        self._begin()

    def script_ended(self, error: BaseException | None) -> None:
        if error is None or is_clean_exit(error):
            self.succeeded()
        else:
            self.failed(error, has_ended=True)

    def _follows(self, error: BaseException | None) -> bool:
        """Whether ``error`` is the noted one, or was raised while that was being handled."""
        noted, seen = self.error, set()
        while noted is not None and error is not None and id(error) not in seen:
            if vars(error).get(_NOTED) == noted.time:
                return True
            seen.add(id(error))
            error = error.__context__
        return False

    @property
    def _open_error(self) -> RankError | None:
        return None if self._is_caught and not self.has_ended else self.error

    @property
    def _has_failed(self) -> bool:
        return self.has_ended and self.error is not None

    def _begin(self) -> None:
        self._enter(_Stage.UNKNOWN if self._describe is _describe_without_trainer else _Stage.OUTSIDE)
        self._start_watching()

    def _enter(self, stage: _Stage, thread: int | None = None) -> None:
        if self._pid != os.getpid():  # without a launcher, or in a child
            return
        self._stage, self._waits, self._thread = stage, False, thread or threading.get_ident()
        self._waited_ticks, self._handled = 0, None
        (self._is_needed.clear if stage is _Stage.IN_LOOP else self._is_needed.set)()
        self._report()

    def _start_watching(self) -> None:
        if self._pid == os.getpid() and not self._is_watching:
            with contextlib.suppress(RuntimeError):  # the lack of threads may be the script's error
                RankThread(target=self._watch, name="ft-exit", daemon=True).start()
                self._is_watching = True

    def _watch(self) -> None:
        while self._is_needed.wait():
            time.sleep(TICK_S)
            use_device()  # this thread may be older than the script's choice of one
            self._tick()

    def _tick(self) -> None:
        self._ticks += 1
        if self._stage is _Stage.UNKNOWN:
            self._look_for_error()
        elif self._stage is _Stage.OUTSIDE:
            self._look_at_wait()
        self._report()
        if self._waited_ticks == FLUSH_TICKS:
            with contextlib.suppress(OSError, ValueError, AttributeError):
                sys.stdout.flush()

    def _look_for_error(self) -> None:
        wait, is_new = exit_wait(frame_of(self._thread)) if self._handled_failure() else (None, True)
        if wait is not ExitWait.RANKS or is_new:
            self._handled = None
        elif self._handled is None:
            self._handled = self._describe_handled()

    def _look_at_wait(self) -> None:
        wait, is_new = exit_wait(frame_of(self._thread))
        joins = wait is ExitWait.THREADS and self._has_failed and not _own_pool_works()
        waits = wait is ExitWait.RANKS or joins
        self._is_caught = self.error is not None and not self._follows(handled_error(self._thread))
        self._waited_ticks = (0 if is_new else self._waited_ticks) + 1 if waits else 0
        if self._waited_ticks <= 1:
            self._handled = self._describe_handled() if waits and not self._open_error else None
            self._work.begin()
        if waits:
            error = self._open_error or self._handled
            limit_s = error.round_s if error else LEAST_S
            self._advances += self._work.goes_on(
                self._ticks * TICK_S, limit_s, self._thread, self.own_sockets
            )
        # Other rules apply the full limit only to an idle replica, and ranks that wait for NCCL spin.
        is_overdue = self._waited_ticks * TICK_S > hang_seconds()
        self._waits = waits and (is_overdue or not _may_work_in_silence(self._thread))

    def _handled_failure(self) -> BaseException | None:
        """Return the error whose handler runs, unless it is no failure or the script has trained since."""
        error, step = handled_error(self._thread), step_counter.count.step
        if error is None or is_clean_exit(error) or isinstance(error, StopIteration | GeneratorExit):
            return None
        return error if vars(error).setdefault(_SEEN, step) == step else None

    def _describe_handled(self) -> RankError | None:
        return None if (error := self._handled_failure()) is None else self._note(error)

    def _note(self, error: BaseException) -> RankError:
        described = self._describe(error)
        vars(error)[_NOTED] = described.time
        return described

    def _report(self) -> None:
        with self._lock:
            assert self._slot is not None, "only a launched rank reports"
            error, beat, cleanup = self._open_error or self._handled, 0, None
            if self._stage is _Stage.OUTSIDE:
                beat, cleanup = self._ticks + 1 if self._has_failed else 0, Cleanup(error, self._waits)
            elif self._stage is _Stage.UNKNOWN and error is not None:
                cleanup = Cleanup(error)
            with contextlib.suppress(OSError):  # the script may have closed all descriptors
                self._slot.write_cleanup(beat, self._advances, cleanup)


def is_clean_exit(error: BaseException) -> bool:
    return isinstance(error, SystemExit) and not error.code


def _describe_without_trainer(error: BaseException) -> RankError:
    cause, status = cause_and_status(error)
    # Python prints no traceback while a ``finally`` block waits.
    message = line_of(cause, type(cause)) + line_of_script(cause.__traceback__)
    return RankError(finished_record(FailureRecord(0, type(cause).__name__, message)), status, time.time(), 0)


def _may_work_in_silence(waiter: int) -> bool:
    """Whether a thread or a process that is no daemon can go on. A daemon that runs may yet wake a thread."""
    is_awaited = can_run = False
    for thread in _threads_of_script(waiter):
        frame = frame_of(thread.ident or 0)
        if frame is not None and (frame.f_globals.get("__name__"), frame.f_code.co_name) != IDLE_POOL:
            is_awaited |= not thread.daemon
            can_run |= not awaits_thread(frame)
    return (is_awaited and can_run) or not all(child.daemon for child in multiprocessing.active_children())


class _OtherWork:
    """Finds out whether the script works beside a thread that waits.

    The more a scan costs, the later the next one comes. Until then its result stands.
    """

    def __init__(self) -> None:
        self._before: _Totals | None = None  # when work was last seen in this wait
        self._totals: _Totals = {}
        self._works = True
        self._due_s = 0.0
        self._read_bytes = 0

    def begin(self) -> None:
        self._before, self._works = None, True

    def goes_on(
        self, now_s: float, limit_s: float, waiter: int, own_sockets: Callable[[], Iterable[int]]
    ) -> bool:
        if now_s >= self._due_s:
            began_s, self._read_bytes = time.thread_time(), 0
            self._totals = dict(self._of_threads(waiter)) | dict(_of_connections(own_sockets()))
            cost_s = max(
                (time.thread_time() - began_s) / WORKING_SHARE, self._read_bytes / WORKING_BYTES_PER_S
            )
            self._due_s = now_s + cost_s / SCAN_SHARE
            self._works = self._before is None or _has_worked(self._before, self._totals, limit_s)
            if self._works:
                self._before = self._totals
        return self._works

    def _of_threads(self, waiter: int) -> Iterator[tuple[tuple[object, str], float]]:
        """Yield the CPU seconds and bytes of the script's other threads. Native threads are left out, because
        NCCL's spin while they wait."""
        for thread in _threads_of_script(waiter):
            if (task := thread.native_id) is None:
                continue
            with contextlib.suppress(OSError):  # it has ended
                # Linux's number for a thread's clock; pthread_getcpuclockid may crash on an ended thread.
                seconds = time.clock_gettime(~task << 3 | 6)
                yield (task, "seconds"), seconds
                moved = self._totals.get((task, "bytes"))
                if moved is None or seconds != self._totals[task, "seconds"]:  # else it has not run
                    content = Path(f"/proc/self/task/{task}/io").read_bytes()
                    self._read_bytes += len(content)
                    moved = sum(map(int, content.split()[1:4:2]))
                yield (task, "bytes"), moved


def _threads_of_script(waiter: int) -> Iterator[threading.Thread]:
    for thread in threading.enumerate():
        is_own = isinstance(thread, RankThread) or thread.name.startswith(OWN_THREADS)
        if not is_own and thread.ident != waiter:
            yield thread


def _of_connections(own_sockets: Iterable[int]) -> Iterator[tuple[tuple[object, str], float]]:
    ignored, pid = {"files"}, os.getpid()
    for descriptor in own_sockets:
        with contextlib.suppress(OSError):
            ignored.add(os.readlink(f"/proc/self/fd/{descriptor}"))
    for name, count in traffic.moved_bytes([pid])[pid].items():
        if name not in ignored:
            yield (name, "bytes"), count


def _own_pool_works() -> bool:
    """Whether Python may wait for a task of the runtime. The idle threads of pools have ended by then."""
    return any(not thread.daemon and thread.name.startswith(OWN_THREADS) for thread in threading.enumerate())


def _has_worked(before: _Totals, totals: _Totals, limit_s: float) -> bool:
    """Whether there was as much work as keeps a process from counting as idle for ``limit_s``."""
    growth = {"seconds": 0.0, "bytes": 0.0}
    for key, total in totals.items():
        growth[key[1]] += total - before.get(key, 0.0)
    return growth["seconds"] > WORKING_SHARE * limit_s or growth["bytes"] > WORKING_BYTES_PER_S * limit_s


exit_watch: Final = ExitWatch()

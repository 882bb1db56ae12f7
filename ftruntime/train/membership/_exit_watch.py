"""Shows the launcher what a rank does between an error and its exit (``launch/rules/_blocked_exit.py``).

A script may handle its error for minutes, even in silence, or go on after it. So a rank only *waits* while:

    its thread is in                                 and
    -----------------------------------------------  ------------------------------------------------
    one call of ``torch.distributed``                nothing more
    Python's wait for other threads or processes     the script has ended with an error

Work of the script's other threads, such as an upload, counts as an advance. The watchdog cannot report this,
since it ends with Python's thread pools, before that wait. An error is shown only until the script has caught
it and left its handler.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

from ftruntime.heartbeat import Cleanup, RankError, Slot
from ftruntime.launch.ranks import traffic
from ftruntime.launch.ranks.families import WORKING_BYTES_PER_S, WORKING_SHARE
from ftruntime.launch.rules.stalls import LEAST_S
from ftruntime.observe.activity import ExitWait, exit_wait, frame_of, handled_error
from ftruntime.threads import RankThread

TICK_S: Final = 1.0
FLUSH_TICKS: Final = 5  # of a wait, after which the script's output is flushed, since a kill would lose it
OWN_THREADS: Final = "ft-"  # begins the names of the runtime's thread pools
SCAN_SHARE: Final = 0.1  # of what counts as work; the launcher must not take the watch itself for work
_NOTED: Final = "_fthsdp_noted_at"  # marks an error, since a reference to it would keep tensors alive

_Totals = dict[tuple[object, str], float]


class ExitWatch:
    """Reports on this rank once its script has left the loop, or has failed.

    error:        what has ended the loop or the script; of errors that follow from each other, the first
    has_ended:    nothing will catch that error
    own_sockets:  returns the descriptors of the runtime's connections, whose traffic is no work of the script
    """

    def __init__(self) -> None:
        self._pid = 0
        self._slot: Slot | None = None
        self._lock = threading.Lock()
        self._describe: Callable[[BaseException], RankError] | None = None
        self.error: RankError | None = None
        self._handled: RankError | None = None  # after the loop, no hook sees an error before its handler
        self._thread = 0
        self._is_active = self.has_ended = self._is_watching = self._waits = self._is_caught = False
        self._ticks = self._advances = self._waited_ticks = 0
        self._work = _OtherWork()
        self.own_sockets: Callable[[], Iterable[int]] = tuple

    def open(self, describe: Callable[[BaseException], RankError]) -> None:
        """Begin to report, if a launcher has started this rank."""
        self._describe = describe
        if self._pid != os.getpid():
            with contextlib.suppress(OSError, ValueError):
                self._slot, self._pid = Slot.own(), os.getpid()

    def in_loop(self) -> None:
        """Note that the script asks for steps, also after it has caught an error."""
        if self._is_active and self._pid == os.getpid():
            self._is_active = self.has_ended = False
            self.error = None
            self._report()

    def left_loop(self) -> None:
        if not self._is_active:
            self._begin()

    def failed(self, error: BaseException, has_ended: bool) -> None:
        """Note an ``error`` of the calling thread. If it ``has_ended`` the script, nothing will catch it."""
        if self._describe is not None and self._pid == os.getpid():
            if not (self._follows(error) or self._follows(sys.exception())):
                self.error = self._describe(error)
                vars(error)[_NOTED] = self.error.time
            self.has_ended, self._is_caught = has_ended, False
            self._begin()

    def succeeded(self) -> None:
        """Note that the script has ended well, whatever it has caught before."""
        self.error, self.has_ended = None, False
        self._begin()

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

    def _begin(self) -> None:
        if self._pid != os.getpid():  # without a launcher, or in a child
            return
        self._is_active, self._waits, self._thread = True, False, threading.get_ident()
        self._report()
        if not self._is_watching:
            with contextlib.suppress(RuntimeError):  # the lack of threads may be the script's error
                RankThread(target=self._watch, name="ft-exit", daemon=True).start()
                self._is_watching = True

    def _watch(self) -> None:
        while True:
            time.sleep(TICK_S)
            self._tick()

    def _tick(self) -> None:
        self._ticks += 1
        wait, is_new = exit_wait(frame_of(self._thread)) if self._is_active else (None, False)
        joins = wait is ExitWait.THREADS and self.has_ended and not _own_pool_works()
        self._waits = wait is ExitWait.RANKS or joins
        self._is_caught = self.error is not None and not self._follows(handled_error(self._thread))
        self._waited_ticks = (0 if is_new else self._waited_ticks) + 1 if self._waits else 0
        if self._waited_ticks <= 1:
            self._handled = self._describe_handled() if self._waits and not self._open_error else None
            self._work.begin()
        if self._waits:
            error = self._open_error or self._handled
            limit_s = error.round_s if error else LEAST_S
            self._advances += self._work.goes_on(
                self._ticks * TICK_S, limit_s, self._thread, self.own_sockets
            )
        self._report()
        if self._waited_ticks == FLUSH_TICKS:
            with contextlib.suppress(OSError, ValueError, AttributeError):
                sys.stdout.flush()

    def _describe_handled(self) -> RankError | None:
        error = handled_error(self._thread)
        is_clean_exit = isinstance(error, SystemExit) and not error.code
        return None if error is None or is_clean_exit or self._describe is None else self._describe(error)

    def _report(self) -> None:
        with self._lock:
            assert self._slot is not None, "only a launched rank reports"
            cleanup = Cleanup(self._open_error or self._handled, self._waits) if self._is_active else None
            with contextlib.suppress(OSError):  # the script may have closed all descriptors
                self._slot.write_cleanup(self._ticks + 1 if self.has_ended else 0, self._advances, cleanup)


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
        for thread in threading.enumerate():
            is_own = isinstance(thread, RankThread) or thread.name.startswith(OWN_THREADS)
            if is_own or thread.ident == waiter or (task := thread.native_id) is None:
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

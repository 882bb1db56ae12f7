"""Shows the launcher what a rank does between an error and its exit (``launch/rules/_blocked_exit.py``).

A script may handle its error for minutes, even in silence, or go on after it. So a rank only *waits* while:

    its thread is in                                 and
    -----------------------------------------------  ------------------------------------------------
    one call of ``torch.distributed``                nothing more
    Python's wait for other threads or processes     the script has ended with an error

Work of the script's other threads, such as an upload, counts as an advance. The watchdog cannot report this,
since it ends with Python's thread pools, before that wait.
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

_Totals = dict[tuple[object, str], float]


class ExitWatch:
    """Reports on this rank once its script has left the loop, or has failed.

    error:        the first that has ended the loop or the script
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
        self._is_active = self._has_ended = self._is_watching = self._waits = False
        self._ticks = self._advances = 0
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
            self._is_active = self._has_ended = False
            self.error = None
            self._report()

    def left_loop(self) -> None:
        if not self._is_active:
            self._begin()

    def failed(self, error: BaseException, has_ended: bool) -> None:
        """Note an ``error`` of the calling thread. If it ``has_ended`` the script, nothing will catch it."""
        if self._describe is not None and self._pid == os.getpid():
            self.error, self._has_ended = self.error or self._describe(error), has_ended
            self._begin()

    def succeeded(self) -> None:
        """Note that the script has ended well, whatever it has caught before."""
        self.error, self._has_ended = None, False
        self._begin()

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
        before: _Totals = {}
        waited_ticks = 0
        while True:
            time.sleep(TICK_S)
            self._ticks += 1
            wait, is_new = exit_wait(frame_of(self._thread)) if self._is_active else (None, False)
            self._waits = wait is ExitWait.RANKS or (wait is ExitWait.THREADS and self._has_ended)
            waited_ticks = (0 if is_new else waited_ticks) + 1 if self._waits else 0
            if waited_ticks <= 1:
                self._handled = self._describe_handled() if self._waits and not self.error else None
            if self._waits:
                error, totals = self.error or self._handled, dict(self._totals())
                if waited_ticks == 1 or _has_worked(before, totals, error.round_s if error else LEAST_S):
                    before = totals
                    self._advances += 1
            self._report()
            if waited_ticks == FLUSH_TICKS:
                with contextlib.suppress(OSError, ValueError, AttributeError):
                    sys.stdout.flush()

    def _describe_handled(self) -> RankError | None:
        error = handled_error(self._thread)
        is_clean_exit = isinstance(error, SystemExit) and not error.code
        return None if error is None or is_clean_exit or self._describe is None else self._describe(error)

    def _report(self) -> None:
        with self._lock:
            assert self._slot is not None, "only a launched rank reports"
            cleanup = Cleanup(self.error or self._handled, self._waits) if self._is_active else None
            with contextlib.suppress(OSError):  # the script may have closed all descriptors
                self._slot.write_cleanup(self._ticks + 1 if self._has_ended else 0, self._advances, cleanup)

    def _totals(self) -> Iterator[tuple[tuple[object, str], float]]:
        """Yield the CPU seconds and bytes of the script's other threads, and the bytes of its connections.
        Native threads are left out, because NCCL's spin while they wait."""
        for thread in threading.enumerate():
            is_own = isinstance(thread, RankThread) or thread.name.startswith(OWN_THREADS)
            if not is_own and thread.ident != self._thread:
                task = Path(f"/proc/self/task/{thread.native_id}")
                with contextlib.suppress(OSError):  # it has ended
                    ticks = (task / "stat").read_bytes().rpartition(b")")[2].split()[11:13]
                    yield (task, "seconds"), sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
                    yield (task, "bytes"), sum(map(int, (task / "io").read_bytes().split()[1:4:2]))
        ignored = {"files"}
        for descriptor in self.own_sockets():
            with contextlib.suppress(OSError):
                ignored.add(os.readlink(f"/proc/self/fd/{descriptor}"))
        for name, count in traffic.moved_bytes([self._pid])[self._pid].items():
            if name not in ignored:
                yield (name, "bytes"), count


def _has_worked(before: _Totals, totals: _Totals, limit_s: float) -> bool:
    """Whether there was as much work as keeps a process from counting as idle for ``limit_s``."""
    growth = {"seconds": 0.0, "bytes": 0.0}
    for key, total in totals.items():
        growth[key[1]] += total - before.get(key, 0.0)
    return growth["seconds"] > WORKING_SHARE * limit_s or growth["bytes"] > WORKING_BYTES_PER_S * limit_s


exit_watch: Final = ExitWatch()

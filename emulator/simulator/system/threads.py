"""Virtual clocks, threads, locks and queues. Python builds its events, futures and pools from these."""

import queue
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable
from types import FrameType, FunctionType, GenericAlias
from typing import Any, Final

from .kernel import EPOCH_S, Task, kernel

_REAL_THREAD: Final = threading.current_thread()


class Lock:
    """Replaces ``threading.Lock``. Like a real one, it is not fair."""

    def __init__(self) -> None:
        self._is_held = False
        self._waiters: list[Task] = []

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._is_held:
            timeout_s = None if timeout < 0 else timeout
            if not (blocking and kernel.wait(self._waiters, lambda: not self._is_held, timeout_s)):
                return False
        self._is_held = True
        return True

    def release(self, *exception: object) -> None:
        self._is_held = False
        for task in self._waiters:
            task.wake()

    def locked(self) -> bool:
        return self._is_held

    __enter__ = acquire
    __exit__ = _at_fork_reinit = release


class SimpleQueue:
    """Replaces ``queue.SimpleQueue``, whose C code would block the only real thread."""

    def __class_getitem__(cls, item: object) -> GenericAlias:
        return GenericAlias(cls, item)

    def __init__(self) -> None:
        self._items: deque[object] = deque()
        self._waiters: list[Task] = []

    def put(self, item: object, block: bool = True, timeout: float | None = None) -> None:
        self._items.append(item)
        for task in self._waiters:
            task.wake()

    def get(self, block: bool = True, timeout: float | None = None) -> object:
        if not (self._items or (block and kernel.wait(self._waiters, self._items.__len__, timeout))):
            raise queue.Empty
        return self._items.popleft()

    def get_nowait(self) -> object:
        return self.get(block=False)

    def qsize(self) -> int:
        return len(self._items)

    def empty(self) -> bool:
        return not self._items


def attach(thread: threading.Thread, task: Task) -> threading.Event:
    """Let ``task`` stand for ``thread``. The caller sets the returned event when the thread has ended."""
    ended = threading.Event()
    vars(thread).update(_ident=task.ident, _native_id=task.ident, _ended=ended)
    return ended


def part_of(module: str) -> Callable[[Callable[[], None]], Callable[[], None]]:
    """Let a stand-in's frames show as those of ``module``. It sees only the names that are defined so far."""
    return lambda function: FunctionType(function.__code__, function.__globals__ | {"__name__": module})


def _start(thread: threading.Thread) -> None:
    def main() -> None:
        try:
            thread.run()
        except SystemExit:
            pass
        except Exception:
            traceback.print_exc()
        ended.set()

    if thread.ident is not None:
        raise RuntimeError("threads can only be started once")
    ended = attach(thread, Task(kernel.process, main, thread))


def _join(thread: threading.Thread, timeout: float | None = None) -> None:
    vars(thread)["_ended"].wait(timeout)


def _is_alive(thread: threading.Thread) -> bool:
    return "_ended" in vars(thread) and not vars(thread)["_ended"].is_set()


def _hash(thread: threading.Thread) -> int:
    """A pool joins a set of threads, whose order would otherwise depend on their addresses."""
    return hash(thread.name)


def _ident() -> int:
    return kernel.task.ident if kernel.is_inside else _REAL_THREAD.ident or 1


def _frames() -> dict[int, FrameType]:
    return {task.ident: task.gr_frame for task in kernel.process.tasks if task.gr_frame}


def _exceptions() -> dict[int, BaseException | None]:
    return {task.ident: task.handles for task in kernel.process.tasks}


def _now() -> float:
    return kernel.now


CALLS: Final[dict[Any, dict[str, Any]]] = {
    time: {
        "monotonic": _now,
        "monotonic_ns": lambda: int(1e9 * kernel.now),
        "perf_counter": _now,
        "clock_gettime": lambda clock: 0.0 if clock < 0 else kernel.now,  # a thread's clock is negative
        "time": lambda: EPOCH_S + kernel.now,
        "time_ns": lambda: int(1e9 * (EPOCH_S + kernel.now)),
        "thread_time": lambda: 0.0,
        "process_time": lambda: kernel.process.cpu_s if kernel.is_inside else 0.0,
        "sleep": kernel.sleep,
    },
    threading: {
        "Lock": Lock,
        "_allocate_lock": Lock,
        "_CRLock": None,
        "_time": _now,
        "get_ident": _ident,
        "get_native_id": _ident,
        "current_thread": lambda: kernel.task.thread if kernel.is_inside else _REAL_THREAD,
        "main_thread": lambda: kernel.process.main.thread if kernel.is_inside else _REAL_THREAD,
    },
    threading.Thread: {"start": _start, "join": _join, "is_alive": _is_alive, "__hash__": _hash},
    queue: {"SimpleQueue": SimpleQueue, "time": _now},
    sys: {"_current_frames": _frames, "_current_exceptions": _exceptions},
}

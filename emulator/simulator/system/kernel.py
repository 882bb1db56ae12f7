"""Schedules the threads of all virtual processes, one at a time, in virtual time.

A thread is a greenlet, and runs until it blocks. Computation takes no time, and every delay comes from one
seeded generator, so a seed fixes the order of all events. A killed process is never resumed: as after
SIGKILL, none of its ``finally`` blocks runs.
"""

import heapq
import itertools
import math
import os
import random
import sys
import threading
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from greenlet import getcurrent, greenlet

BOOT_S: Final = 1000.0  # the monotonic clock at the start
EPOCH_S: Final = 1.8e9  # Unix time minus the monotonic clock
FIRST_NUMBER: Final = 5_000_000  # of processes, threads and descriptors; Linux has none so high
WAKE_S: Final = 5e-5
OUTLIER_SHARE: Final = 0.02
OUTLIER_FACTOR: Final = 40


def failure(code: int, *path: object) -> OSError:
    return OSError(code, os.strerror(code), *path)


@dataclass(eq=False)
class Host:
    name: str
    address: str
    has_power: bool = True
    mount: tuple[str, str] | None = None  # a path at which it has a disk of its own, and where that is kept


class Process:
    """The kernel's record of a process. One without a ``name`` starts and ends without a line in the log."""

    main: Task

    def __init__(self, host: Host, parent: Process | None, environment: dict[bytes, bytes]) -> None:
        self.pid = next(kernel.numbers)
        self.name = ""
        self.host = host
        self.parent = parent
        self.environment = environment
        self.session: int = parent.session if parent else self.pid
        self.status: int | None = None
        self.cpu_s = 0.0
        self.disk_s = 0.0  # that it has waited for a disk without faults
        self.tasks: list[Task] = []
        self.stops = 0  # SIGSTOPs without their SIGCONT
        self.holds_gil = False  # one of these stops stands for a call that waits with the interpreter's lock
        self.suspended: list[Task] = []  # threads that were due while it was stopped
        self.descriptors: dict[int, Descriptor] = {}
        self.limits: dict[int, tuple[int, int]] = dict(parent.limits) if parent else {}
        self.handlers: dict[int, Any] = {}
        self.interrupts: list[Callable[[], object]] = []  # signal handlers that the main thread has to run
        self.wakeup_descriptor = -1
        self.parent_death_signal = 0
        self.thread_exit_hooks: list[Callable[[], object]] = []
        self.exit_hooks: list[Callable[[], object]] = []
        self.on_exit: list[Callable[[], object]] = []  # run by the kernel, also after a kill


class Descriptor:
    """An open file, socket or other source of events, which is closed when its ``process`` ends."""

    def __init__(self, process: Process | None = None) -> None:
        self.process = process or kernel.process
        self.number = next(kernel.numbers)
        self.process.descriptors[self.number] = self
        self.on_event: Callable[[int], object] | None = None  # set by a selector

    def fileno(self) -> int:
        return self.number

    def events(self) -> int:
        """Return the events of ``selectors`` for which it is ready."""
        return 0

    def notify(self) -> None:
        if self.on_event is not None:
            self.on_event(self.number)

    def close(self) -> None:
        self.process.descriptors.pop(self.number, None)
        self.number = -1


class Task(greenlet):
    """A thread of ``process``, which begins to run ``main`` after ``after_s``."""

    def __init__(
        self, process: Process, main: Callable[[], object], thread: threading.Thread, after_s: float = 0.0
    ) -> None:
        super().__init__(main, kernel.hub)
        self.process = process
        self.thread = thread
        self.ident = next(kernel.numbers)
        self.turn = 0  # a wake-up counts only for the wait during which it was requested
        self.sleeps_until_s = 0.0
        self.handles: BaseException | None = None  # while it is suspended
        process.tasks.append(self)
        self.wake(after_s)

    def wake(self, after_s: float = 0.0) -> None:
        due_s = kernel.now + after_s + kernel.about(WAKE_S)
        heapq.heappush(kernel.agenda, (due_s, next(kernel.order), self, self.turn))

    def end_sleep(self) -> None:
        """End the thread's ``sleep`` now, if it is in one."""
        if kernel.now < self.sleeps_until_s:
            self.sleeps_until_s = 0.0
            self.wake()


class Kernel:
    """Holds the clock and the events that are due.

    task, process:  what runs now, or ran last. ``is_inside`` is False while the kernel itself runs
    trace:          a checksum of all that was sent, written and printed, and of its time
    on_switch:      hooks that exchange the state of Python and of libraries before a thread runs
    on_call:        is called at the rare system calls: changes of files, connections, starts and exits
    """

    task: Task
    process: Process

    def __init__(self) -> None:
        self.hub = getcurrent()
        self.is_inside = False
        self.on_switch: list[Callable[[Task], object]] = []
        self.numbers = itertools.count(FIRST_NUMBER)
        self.order = itertools.count()
        self.random = random.Random()
        self.entropy = random.Random()  # for processes, so that a token does not move all later delays
        self.boot(0)

    def boot(self, seed: int) -> None:
        """Begin a simulation."""
        self.random.seed(seed)
        self.entropy.seed(f"entropy {seed}")
        self.now = BOOT_S
        self.trace = 0
        self.agenda: list[tuple[float, int, Any, int]] = []
        self.hosts: dict[str, Host] = {}  # by address
        self.processes: dict[int, Process] = {}
        self.on_call: Callable[[], object] = lambda: None

    def about(self, usual_s: float) -> float:
        """Draw a delay. A few are much longer than usual, since races need them."""
        drawn = self.random.random()
        return usual_s * (OUTLIER_FACTOR if drawn < OUTLIER_SHARE else 0.5 + drawn)

    def after(self, seconds: float, act: Callable[[], object]) -> None:
        """Let the kernel call ``act``, which must not block."""
        heapq.heappush(self.agenda, (self.now + seconds, next(self.order), act, -1))

    def record(self, content: bytes) -> None:
        self.trace = zlib.crc32(content, self.trace ^ (hash(self.now) & 0xFFFFFFFF))

    def run(self, first: Process) -> None:
        """Run all processes until ``first`` has ended."""
        while first.status is None:
            self.now, _, due, turn = heapq.heappop(self.agenda)
            if turn < 0:
                due()
            elif turn == due.turn and due.process.status is None:
                self._resume(due)

    def _resume(self, task: Task) -> None:
        if task.process.stops:
            task.process.suspended.append(task)
            return
        for exchange in self.on_switch:
            exchange(task)
        task.turn += 1
        self.task, self.process, self.is_inside = task, task.process, True
        task.switch()
        self.is_inside = False

    def block(self, until_s: float = math.inf) -> None:
        """Suspend the running thread until it is woken, or at most until the clock shows ``until_s``."""
        task = self.task
        if until_s < math.inf:
            task.wake(until_s - self.now)
        task.handles = sys.exception()
        self.hub.switch()
        task.handles = None
        while task.process.interrupts and task is task.process.main:
            task.process.interrupts.pop(0)()

    def sleep(self, seconds: float) -> None:
        task = self.task
        until_s = task.sleeps_until_s = self.now + max(0.0, seconds)
        self.block(until_s)
        while self.now < until_s and task.sleeps_until_s:
            self.block(until_s)

    def wait(
        self, waiters: list[Task], is_over: Callable[[], object], timeout_s: float | None = None
    ) -> bool:
        """Block in ``waiters`` until ``is_over``. Return False after the timeout."""
        until_s = math.inf if timeout_s is None else self.now + timeout_s
        while not is_over():
            if self.now >= until_s:
                return False
            task = self.task
            waiters.append(task)
            try:
                self.block(until_s)
            finally:
                waiters.remove(task)
        return True


kernel: Final = Kernel()

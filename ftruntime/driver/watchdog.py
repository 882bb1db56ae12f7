"""Finds a thread of this rank that hangs in a device, network or file system call (docs/operate.md).

Each watched thread takes tasks from a queue. The watchdog puts an empty task there and measures how long it
waits, so the threads need no instrumentation. Time is counted in ticks of the watchdog's own thread: a
process that was suspended has not hung.

Each tick is also the rank's heartbeat, from which a launcher can tell a hang long before the limit here. That
limit is the last resort, and also ends a thread that only seems to advance.
"""

import math
import threading
import traceback
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import FrameType
from typing import Final, NamedTuple

from ftruntime.health.heartbeat import ON_HOST, Condition, DueSteps, Slot, Vitals
from ftruntime.health.limits import full_limit_s
from ftruntime.observe import activity
from ftruntime.protocol.leader import STALLED_S
from ftruntime.system.threads import RankThread

TICK_S: Final = 1.0
SPIN_PLACES: Final = 4  # a loop that polls is seen at no more lines than these
EXAMINE_S: Final = 3.0  # a thread that is busy for less is only in an ordinary step
Submit = Callable[[Callable[[], None]], object]  # queues a task for one thread


class BusyThread(NamedTuple):
    """Describes a watched thread that has been busy for ``seconds`` without taking a task from its queue.

    place:         the line of Python that it runs; "" if it has never run a task of the watchdog, which
                   therefore does not know its thread id
    communicates:  whether that line waits for other ranks
    """

    name: str
    seconds: float
    place: str = ""
    communicates: bool = False

    def __str__(self) -> str:
        where = f" in {self.place}" if self.place else ""
        return f"its {self.name} thread has been busy for {self.seconds:.0f} s{where}"


@dataclass
class _Probe:
    name: str
    submit: Submit
    pending: bool = False
    waited_s: float = 0.0
    thread: int = 0
    site: int = 0
    allocations: int = 0
    places: deque[object] = field(default_factory=lambda: deque(maxlen=SPIN_PLACES))

    def has_moved(self) -> bool:
        """Whether the busy thread is at a place where it has not been seen lately, or its GPU works."""
        frame = activity.frame_of(self.thread)
        place = None if frame is None else activity.lines_of(frame)
        if place not in self.places:
            self.places.append(place)
            return True
        if frame is None or self.waited_s < EXAMINE_S:
            return False
        self.site = activity.stack_checksum(frame) % ON_HOST
        if not (activity.communicates(frame) or activity.waits_for_device(frame)):
            self.site |= ON_HOST
        # While a GPU works through batches, the thread is always seen at the line that waits for it.
        before, self.allocations = self.allocations, activity.device_allocations(frame) or self.allocations
        return 0 < before < self.allocations

    def reset(self) -> None:
        self.waited_s = 0.0
        self.site = self.allocations = 0
        self.places.clear()

    def answer(self) -> None:
        self.thread = threading.get_ident()
        self.pending = False

    def describe(self) -> BusyThread:
        frame = activity.frame_of(self.thread)
        if frame is None:
            return BusyThread(self.name, self.waited_s)
        return BusyThread(self.name, self.waited_s, activity.place_of(frame), activity.communicates(frame))


class Watchdog:
    """Calls ``hung(reason, stack)`` once, on a thread of its own, when one of ``threads`` is busy for
    ``limit_s``.

    least:     returns the lowest condition that the heartbeat reports
    is_debugged:  a rank of the replica is at a debugger's prompt, and any thread may wait for that rank
    is_seeking:   the training thread seeks in its data, which may take any time. The heartbeat then shows an
               advance, so a launcher ends only a rank that freezes, and ``limit_s`` a seek that is stuck
    step_s:    the usual duration of a step, with which the default limit grows
    stalled:   is called whenever the launcher finds that the replica seems to hang. It gets whether that is
               the first time in this stall, and must not block
    """

    def __init__(
        self,
        threads: Mapping[str, Submit],
        limit_s: float,
        hung: Callable[[str, str], object],
        round_s: float = 0.0,
        least: Callable[[], Condition] = lambda: Condition.IDLE,
        stalled: Callable[[bool], object] = bool,
    ) -> None:
        self._probes = [_Probe(name, submit) for name, submit in threads.items()]
        self._limit_s = limit_s
        self._hung = hung
        self._closed = threading.Event()
        self._lock = threading.Lock()
        self._paused = False
        self._stalled = stalled
        self._told_beat = -math.inf
        self._round_s = round_s
        self._least = least
        self.step_s = 0.0
        self.is_debugged = self.is_seeking = False
        self.is_cut_off: Callable[[], bool] = bool  # for the heartbeat
        self.is_saving: Callable[[], bool] = bool  # likewise
        self._slot: Slot | None = None
        self._beats = self._advances = 0

    @property
    def paused(self) -> bool:
        """Whether the script has announced long work, so that the thread named "training" is not timed."""
        return self._paused

    @paused.setter
    def paused(self, paused: bool) -> None:
        with self._lock:
            self._paused = paused
            self._beat()  # at once, because the work may hold the interpreter's lock

    @property
    def is_watched(self) -> bool:
        """Whether a launcher follows the heartbeat."""
        return self._slot is not None

    def start(self) -> None:
        self._slot = Slot.claim()
        self._tick()
        RankThread(target=self._run, name="ft-watchdog", daemon=True).start()

    def close(self) -> None:
        """Stop watching. No task is queued after this returns."""
        with self._lock:
            self._closed.set()
            if self._slot is not None:
                self._slot.release()
                self._slot = None

    def show_due(self, due: DueSteps) -> None:
        with self._lock:
            if self._slot is not None:
                self._slot.write_due(due)

    def note_progress(self) -> None:
        """Time the training thread anew, because its long task has made progress."""
        with self._lock:
            self._advances += 1
            for probe in self._probes:
                if probe.name == "training":
                    probe.waited_s = 0.0

    @property
    def busy_s(self) -> float:
        """How long the slowest thread has been busy."""
        return self._slowest().waited_s

    def busy_s_of(self, name: str) -> float:
        return max((probe.waited_s for probe in self._probes if probe.name == name), default=0.0)

    def busy(self) -> BusyThread | None:
        """Describe the thread that has been busy longest, if any is."""
        probe = self._slowest()
        return probe.describe() if probe.waited_s else None

    @property
    def limit_s(self) -> float:
        return full_limit_s(self._limit_s, self.step_s)

    def stack(self) -> str:
        """Return the stack of the thread that has been busy longest, or "" if none is busy."""
        frame = activity.frame_of(self._slowest().thread) if self.busy_s else None
        return "".join(traceback.format_stack(frame)) if frame else ""

    def frame(self, name: str) -> FrameType | None:
        """Return the innermost frame of the thread ``name``; None until it has run a task of the watchdog."""
        return activity.frame_of(next(probe.thread for probe in self._probes if probe.name == name))

    def _slowest(self) -> _Probe:
        return max(self._probes, key=lambda probe: probe.waited_s)

    def _run(self) -> None:
        has_hung = False
        while not self._closed.wait(TICK_S):
            try:
                if self._tick():
                    is_first, self._told_beat = not self._is_told, self._beats
                    self._stalled(is_first)
                if not has_hung and self.busy_s >= self.limit_s:
                    has_hung = True
                    found = str(self.busy()), self.stack()
                    # The heartbeat goes on while the rank saves.
                    RankThread(target=self._hung, args=found, name="ft-hung", daemon=True).start()
            except RuntimeError:  # no task or thread starts while the interpreter exits
                self.close()

    @property
    def _is_told(self) -> bool:
        return (self._beats - self._told_beat) * TICK_S < STALLED_S

    def _tick(self) -> bool:
        """Time the threads, and send a heartbeat. Return whether the launcher has told the rank to save."""
        with self._lock:
            longest_s = self.busy_s
            for probe in [] if self._closed.is_set() else self._probes:
                # What other threads do beside one that hangs is no advance, least of all the save for it.
                counts = probe.name == "training" or (probe.waited_s >= longest_s and not self._is_told)
                is_excused = self.is_debugged or (self.paused and probe.name == "training")
                if probe.pending and not is_excused:
                    probe.waited_s += TICK_S
                    self._advances += self.is_watched and probe.has_moved() and counts
                elif probe.waited_s:
                    probe.reset()
                    self._advances += counts
                if not probe.pending:
                    probe.pending = True
                    probe.submit(probe.answer)
            self._advances += self.is_seeking and not self.busy_s_of("control")
            self._beat()
            return self._slot is not None and self._slot.take_stop()

    def _beat(self) -> None:
        if self._slot is None:
            return
        if self._paused:
            condition = Condition.PAUSED
        elif not self.busy_s:
            condition = Condition.IDLE
        else:
            condition = Condition.BLOCKED if self.busy_s_of("control") else Condition.BUSY
        self._beats += 1
        condition = max(condition, self._least())
        vitals = Vitals(
            condition, self._advances, self._round_s, is_cut_off=self.is_cut_off(), site=self._slowest().site
        )
        self._slot.write(self._beats, vitals._replace(is_saving=self.is_saving()))

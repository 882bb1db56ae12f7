"""Follows the saves of a process: the step that each belongs to, and the threads that still write it."""

from __future__ import annotations

import os
import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from ..records import Operation, Rested, Wrote
from .recorder import Recorder
from .training import TrainingProbe

STEP_FOLDER: Final = re.compile(r"/step-(\d+)")  # of a Trainer's checkpoint
WAITING_FILES: Final = ("threading.py", "queue.py", "thread.py")  # a thread in these waits for work
# A test's steps take milliseconds, so the second update after a save waits this long at most for its thread.
SAVING_S: Final = 2.0
POLL_S: Final = 0.005


class Saves:
    """Tracks a process's checkpoint writes. It numbers the file operations in each step, and logs the written
    files if the job has no Trainer."""

    def __init__(self, recorder: Recorder, training: TrainingProbe) -> None:
        self._recorder = recorder
        self._training = training
        self._operations: Counter[int] = Counter()  # by step
        self._taken: tuple[int, int] | None = None  # index and step of the oldest state that is not written
        self._in_background = (-1, -1)  # the same of the state that threads write
        self._writers: set[int] = set()
        self._trainers_step = -1
        self._writing_pid = 0
        self.paths: set[Path] = set()

    def take_state(self, state_dict: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Note when the script takes a ``state_dict``, because a thread may write it some steps later."""
        if self._taken is None and not self._training.finder.reading and self._training.index >= 0:
            self._taken = self._training.index, self._training.step
        return state_dict(*args, **kwargs)

    def moment(self) -> tuple[int, int]:
        """Return (index of this process's last update, step) as they were when this thread's save began."""
        if self._training.managed:
            return -1, self._trainers_step
        if threading.get_ident() in self._writers:
            return self._in_background
        return self._training.index, self._training.step

    def is_writer(self) -> bool:
        return threading.current_thread() is threading.main_thread() or threading.get_ident() in self._writers

    def begin_file(self, path: Path) -> None:
        """Note that the calling thread is about to write a file of a checkpoint."""
        if self._training.managed:
            # Step 0 is the initial state, which is no checkpoint of a step.
            found = STEP_FOLDER.search(str(path))
            self._trainers_step = (int(found[1]) or -1) if found else self._trainers_step
            return
        if not self.is_writer():
            if not self._writers:
                self._in_background = self._taken or self.moment()
            self._writers.add(threading.get_ident())
        self._taken = None

    def count_operation(self, text: str) -> int:
        """Record a file operation, and return its number in its step."""
        step = self.moment()[1]
        self._operations[step] += 1
        self._recorder.write(Operation(step=step, number=self._operations[step], text=text))
        return self._operations[step]

    def record_file(self, path: Path, source: Path | None, has_optimizer: bool) -> None:
        """Record that the script writes a file of a checkpoint, or renames ``source`` to it."""
        index, step = self.moment()
        self._training.is_past_warm_up |= index >= 0
        self.paths.add(path)
        self._writing_pid = os.getpid()
        thread = threading.get_ident() if threading.get_ident() in self._writers else 0
        record = Wrote(path=str(path), index=index, step=step, thread=thread, has_optimizer=has_optimizer)
        record.source = str(source or "")
        self._recorder.write(record)

    def leave(self, leave: Callable[[int], None], /, status: int) -> None:
        """Exit a forked process. If it succeeded in writing a checkpoint, first record that as complete."""
        try:
            if status == 0 and self._writing_pid == os.getpid():
                self._recorder.write(Rested(thread=0))
        finally:
            leave(status)

    def note_rested_threads(self) -> None:
        """Wait briefly for the threads that write a checkpoint, and record those that have finished.

        At the first update after a save, do not wait, so that training changes the state during the save.
        This exposes a background save that did not copy the state first.
        """
        waits = self._training.index > self._in_background[0] + 1
        end = time.monotonic() + SAVING_S * waits
        for thread in list(self._writers):
            while _is_at_work(thread) and time.monotonic() < end:
                time.sleep(POLL_S)
            if not _is_at_work(thread):
                self._writers.remove(thread)
                self._recorder.write(Rested(thread=thread))


def _is_at_work(thread: int) -> bool:
    frame = sys._current_frames().get(thread)
    return frame is not None and Path(frame.f_code.co_filename).name not in WAITING_FILES

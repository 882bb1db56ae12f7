"""Lets the replicas of a job write one TensorBoard run in turns.

TensorBoard reads a run's files in the order of their names, and drops points when the step goes back. So each
turn gets a new file, whose name comes after all others, whatever the clock of its host says.
"""

import logging
import secrets
import time
from pathlib import Path
from typing import Any, Final

from tensorboard.compat.proto.event_pb2 import Event
from tensorboard.summary.writer.record_writer import RecordWriter
from torch.utils.tensorboard import FileWriter, SummaryWriter

_PREFIX: Final = "events.out.tfevents."


class Run:
    """Takes over the files of transformers' TensorBoard ``callback``. Events wait for the first turn."""

    def __init__(self, callback: Any) -> None:
        self._callback = callback
        self._has_own_folder = getattr(callback, "logging_dir", None) is not None
        self._events: list[bytes] = []
        self._file: Path | None = None
        self._has_turn = self._has_warned = False
        callback._SummaryWriter = lambda log_dir: _Summaries(self)

    def begin_turn(self, default_folder: Path) -> None:
        """Write to a new file from now on, in ``default_folder`` unless the script has chosen one."""
        if not self._has_own_folder:
            self._callback.logging_dir = str(default_folder)
        self._file, self._has_turn = None, True
        self.flush()

    def _new_file(self) -> Path:
        folder = Path(self.get_logdir())
        folder.mkdir(parents=True, exist_ok=True)
        stamps = (file.name.split(".")[3] for file in folder.glob(f"{_PREFIX}*"))
        stamp = max([int(time.time()), *(int(stamp) + 1 for stamp in stamps if stamp.isdecimal())])
        self._events.insert(0, Event(wall_time=time.time(), file_version="brain.Event:2").SerializeToString())
        return folder / f"{_PREFIX}{stamp:010d}.{secrets.token_hex(4)}"

    def get_logdir(self) -> str:
        return str(self._callback.logging_dir)

    def add_event(self, event: Any) -> None:
        self._events.append(event.SerializeToString())

    def flush(self) -> None:
        """Write the waiting events. An exception here, within an update, could cost the unsaved steps."""
        if not self._has_turn or (self._file and not self._events):
            return
        try:
            self._file = self._file or self._new_file()
            with self._file.open("ab") as file:
                for event in self._events:
                    RecordWriter(file).write(event)
        except OSError as error:
            self._file = None  # TensorBoard reads nothing after a torn record
            if not self._has_warned:
                logging.getLogger("fthsdp").warning("TensorBoard's run will lack points: %s", error)
            self._has_warned = True
        self._events.clear()

    close = flush


class _Events(FileWriter):
    def __init__(self, run: Run) -> None:
        self.event_writer = run


class _Summaries(SummaryWriter):
    def __init__(self, run: Run) -> None:
        self._run = run
        super().__init__(run.get_logdir())

    def _get_file_writer(self) -> Any:
        if self.all_writers is None:
            writer = _Events(self._run)
            vars(self).update(file_writer=writer, all_writers={self.log_dir: writer})
        return self.file_writer

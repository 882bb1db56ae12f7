"""Passes the logging of a transformers Trainer from one replica to the next without a gap."""

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from ._log_history import Entry, LogHistory
from ._tracker_errors import TrackerErrors

_TRACKERS: Final = "transformers.integrations"
_HANDLERS: Final = "transformers.trainer_callback"


class Logs:
    """Gives ``trainer`` the job's history and TensorBoard run. Construct it before ``on_train_begin``.

    is_recording:  false outside the job's steps, where a process logs only for itself
    """

    is_recording = False

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.errors = TrackerErrors()
        self._runs = _tensorboard_runs(trainer.callback_handler.callbacks)
        self._turn_step: int | None = None  # the last step at which this rank was the one that logs

    def joined(self, inherited: list[Entry]) -> None:
        trainer = self._trainer
        self._before_job = list(trainer.state.log_history)
        self._history = LogHistory(Path(trainer.args.output_dir, "_logs", trainer.job.key))
        if trainer.job.me.position == 0:
            self._history.inherit(inherited)
            self.merge(trainer.job.step)

    @contextmanager
    def holding_errors(self) -> Iterator[None]:
        """Hold the trackers' errors in the updates of this block, and raise one that is left at its end."""
        handler, trainee = self._trainer.callback_handler, self._trainer.job.trainee
        call_all = handler.call_event
        # One of the script's own, as SetFit has, must get each event once and with all callbacks.
        is_stock = getattr(call_all, "__module__", "") == _HANDLERS and not hasattr(call_all, "__wrapped__")

        def call_event(event: str, args: Any, state: Any, control: Any, **more: Any) -> Any:
            if not (is_stock and trainee.updating):
                return call_all(event, args, state, control, **more)
            # One by one: a callback behind a failed tracker may change the state that is about to be saved.
            single = copy.copy(handler)
            for callback in handler.callbacks:
                single.callbacks = [callback]
                with self.errors.held(*_tracker_errors(callback, event)):
                    control = type(handler).call_event(single, event, args, state, control, **more)
            return control

        with patch.object(handler, "call_event", call_event):
            yield
        self.errors.check()

    def record(self, entries: list[Entry]) -> None:
        trainer = self._trainer
        for entry in entries if self.is_recording else ():
            if trainer.state.is_world_process_zero:
                self._history.add(entry)
            elif trainer.job.me.position == 0 and trainer.job.trainee.updating:
                self._history.hold(entry)

    def take_turn(self, step: int) -> None:
        """Make this rank the one that logs ``step``, and report what a rank that has died has left out."""
        last, self._turn_step = self._turn_step, step
        if last is not None and step - last in (0, 1) and not self._history.holds_entries:
            return
        trainer = self._trainer
        for run in self._runs:
            run.begin_turn(Path(trainer.args.output_dir, "runs", f"job-{trainer.job.key}"))
        for entry in self._history.add_missed():
            values = {name: value for name, value in entry.items() if name != "step"}
            with patch.object(trainer.state, "global_step", entry["step"]):
                trainer.callback_handler.on_log(
                    trainer.args, trainer.state, copy.copy(trainer.control), values
                )

    def merge(self, step: int) -> None:
        """Give the trainer what all replicas have logged up to ``step``."""
        self._history.add_missed()
        entries = self._history.until(step)
        self._trainer.state.log_history[:] = [e for e in self._before_job if e not in entries] + entries


def _tracker_errors(callback: Any, event: str) -> list[type[Exception]]:
    """Return the errors of ``callback`` that say nothing against the update. The script's own callback may
    raise any other to reject it, as for a loss that has diverged."""
    if event == "on_log":
        modules = (base.__module__ for base in type(callback).__mro__)
        return [Exception if any(name.startswith(_TRACKERS) for name in modules) else OSError]
    module = str(getattr(getattr(callback, event), "__module__", ""))
    return [Exception] if module.startswith(_TRACKERS) else []


def _tensorboard_runs(callbacks: list[Any]) -> list[Any]:
    """Take over the TensorBoard callbacks, except those with a writer of the script's or a remote folder."""
    found = [one for one in callbacks if hasattr(one, "_SummaryWriter")]
    found = [one for one in found if "://" not in str(getattr(one, "logging_dir", ""))]
    if not (found and find_spec("tensorboard")):
        return []
    from ._tensorboard_run import Run

    return [Run(one) for one in found if one.tb_writer is None]

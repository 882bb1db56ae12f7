"""Ends the script's training loops after ``--steps``, so that its code after them runs too.

    the loop around the optimizer's step             how it ends
    -----------------------------------------------  ------------------------------------------
    is a ``for`` or a ``while`` of the script        by a jump (``_breaks.py``)
    is over a DataLoader                             the loader ends
    is that of fthsdp's or Hugging Face's Trainer    that Trainer ends it
    has no way out, as a comprehension               the process ends, and the answer says so

The iteration in progress is completed first, as if its last statement were ``break``.
"""

import sys
import sysconfig
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any, Final

import torch
from torch.utils.data.dataloader import _BaseDataLoaderIter

from ..gpu.cuda_module import replace
from ..gpu.exchange import Absent
from ._breaks import Break, breaks_of
from .report import Blame

LEAST_SECONDS: Final = 60.0  # for the code after the loop, which may also take as long as all before it
LATE_BATCHES: Final = 3  # of each DataLoader that begins after the loop
SPARE_STEPS: Final = 3  # an iteration may step one optimizer several times, and a second loop may follow
_NEXT_BATCH: Final = _BaseDataLoaderIter.__next__
_TORCH: Final = Path(torch.__file__).parent


class LoopEnd:
    """Holds how far one process has got with ending its loops.

    is_managed:  whether a Trainer runs the loop, and calls ``left`` after it
    last_step:   the step with which that Trainer would have ended, if it is known
    has_left:    whether a loop has been ended early
    has_failed:  whether a loop went on, so that the code after it did not run
    on_timeout:  called in another thread, with the seconds that the code after the loop has had
    """

    def __init__(self) -> None:
        self.is_managed = self.has_left = self.has_failed = False
        self.last_step: int | None = None
        self.on_timeout: Callable[[float], object] = lambda seconds: None
        self._has_shortened = False  # a DataLoader after the loop
        self._began_s = time.monotonic()
        self._breaks: dict[FrameType, list[Break]] = {}

    def stepped(self, surplus: int) -> None:
        """End the loops around the caller, whose optimizer has made ``surplus`` steps more than it should."""
        if self.is_managed:
            return
        self._end_loaders()
        for frame in _script_frames():
            if breaks := breaks_of(frame):
                self._breaks[frame] = breaks
                frame.f_trace = self._trace
        if surplus >= (SPARE_STEPS if self._breaks else 1):
            self._give_up()
        if self._breaks:
            sys.settrace(lambda *_: None)  # without one, Python calls no frame's own

    def left(self) -> None:
        """Take in that a loop has ended early, and bound the time of what follows."""
        if not self.has_left:
            self.has_left = True
            self._end_loaders()
            seconds = max(LEAST_SECONDS, time.monotonic() - self._began_s)
            timer = threading.Timer(seconds, self.on_timeout, [seconds])
            timer.daemon = True
            timer.start()

    def blame(self, error: BaseException, is_mocks: bool) -> Blame:
        """Say whether the real job would raise ``error`` too. Code after a loop may need what only more steps
        leave behind, such as a best checkpoint or a good accuracy. Errors of torch do not depend on that.
        ``is_mocks`` says that the mock has failed, or lacks a feature."""
        if isinstance(error, SystemExit) and error.__context__ is not None:  # as with Hydra
            return self.blame(error.__context__, is_mocks)
        if not self.has_left or isinstance(error, torch.OutOfMemoryError):
            return Blame.PROGRAM
        if isinstance(error, Absent):
            return Blame.OTHER_RANK
        if is_mocks or (isinstance(error, AttributeError) and error.obj is None):
            return Blame.SHORT_RUN
        if isinstance(error, RuntimeError | TypeError) and "cuda:" in str(error):
            return Blame.PROGRAM  # no number of steps moves a tensor to another device
        is_certain = isinstance(error, RuntimeError | AttributeError | ImportError)
        return Blame.PROGRAM if is_certain and not self._has_shortened else Blame.SHORT_RUN

    def _give_up(self) -> None:
        self.has_failed = True
        raise SystemExit(0)

    def _trace(self, frame: FrameType, event: str, argument: object) -> Any:
        breaks = self._breaks.get(frame, [])
        if event == "line" and (found := next((e for e in breaks if frame.f_lineno in e.head), None)):
            breaks.remove(found)
            self.left()
            if not found.take(frame):
                self._give_up()
        if event == "return" or not breaks:
            self._breaks.pop(frame, None)  # or its tensors would stay
            if not self._breaks:
                sys.settrace(None)
        return self._trace

    def _end_loaders(self) -> None:
        def next_batch(batches: Any) -> Any:
            limit = vars(batches).setdefault("_dry_run_limit", 0 if batches._num_yielded else LATE_BATCHES)
            if batches._num_yielded < limit:
                return _NEXT_BATCH(batches)
            self._has_shortened |= bool(limit)
            self.left()
            del batches._dry_run_limit  # persistent workers begin again with the same iterator
            raise StopIteration

        replace(_BaseDataLoaderIter, __next__=next_batch)


loop_end: Final = LoopEnd()


def _script_frames() -> Iterator[FrameType]:
    """Yield the callers up to the main module, except those of Python itself and of torch."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        file = Path(frame.f_code.co_filename)
        is_standard = file.is_relative_to(sysconfig.get_path("stdlib")) and "site-packages" not in file.parts
        if not (is_standard or file.is_relative_to(_TORCH)):
            yield frame
        is_main = frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == "__main__"
        frame = None if is_main else frame.f_back

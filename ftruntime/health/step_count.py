"""Shows the launcher that a script without a Trainer is alive, by its optimizer steps.

Each rank writes its count into a memory file of the process that started it. So a step touches no disk, and
the count outlives a killed rank. This module imports no torch, because a script may set variables first.
"""

import contextlib
import ctypes
import functools
import inspect
import os
import re
import struct
import sys
import threading
import time
import traceback
import weakref
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

VARIABLE: Final = "FTHSDP_STEP_COUNT"
EARLIER: Final = "FTHSDP_EARLIER_WORK"
SLOT: Final = struct.Struct("qqqddq?????I")
CLOCK_REALTIME_COARSE: Final = 5
STATE_MAKER: Final = "torch.distributed.checkpoint.state_dict"  # steps on zeros before it loads a state
# A collective fails at the same line whichever peer has died, and gloo has no class of exception for that.
LOST_PEER: Final = re.compile(r"\b(gloo|nccl|Dist\w*Error|pair closure)\b", re.IGNORECASE)
_handles: list[Any] = []


def watch_until_joined(handle: Any) -> None:
    """Have ``handle.remove()`` called when the script creates a job."""
    _handles.append(handle)


def stop_watching() -> None:
    """Remove the optimizer hooks, because the script is creating a job, which has guards of its own."""
    while _handles:
        _handles.pop().remove()


def callers() -> Iterator[str]:
    """Yield the module of each function on the caller's stack."""
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        yield frame.f_globals.get("__name__", "")


class StepCount(NamedTuple):
    """Says how far a script without a Trainer has come since its start.

    step:         the number of its last optimizer step, or 0 before the first
    signs:        grows with each step, and during forward and backward passes. These also count before the
                  first step, since a script may update its weights without torch.optim
    began:        the optimizer's own count before its first step, which ``step`` includes
    began_at:     the Unix time of that step
    loaded_at:    when the checkpoint with its weights was written, if its optimizer has no count
    saves:        after how many of its steps it has taken the optimizer's state
    starts_over:  it was stopped because it did not resume (``resume_check.py``)
    has_trainer:  it has made a Trainer after all
    is_saving:    it has taken that state since its last step
    is_watched:   its process has our hooks, which one that ``--no-python`` has started lacks
    has_written:  it is a restart, and has stored tensors since its first step
    error:        a checksum of the class and the lines of the exception that has ended it after a step, or 0
    """

    step: int = 0
    signs: int = 0
    began: int = 0
    began_at: float = 0.0
    loaded_at: float = 0.0
    saves: int = 0
    starts_over: bool = False
    has_trainer: bool = False
    is_saving: bool = False
    is_watched: bool = False
    has_written: bool = False
    error: int = 0


class Earlier(NamedTuple):
    """Tells a restarted script what it has done earlier in this launch.

    since:        the Unix time of its first step if it ``has_stepped``, or else that of the launch
    must_resume:  it may overwrite that work only if it continues it
    """

    since: float
    has_stepped: bool
    began: int
    saves: int
    must_resume: bool


def merged(counts: Iterable[StepCount]) -> StepCount:
    ranks = [StepCount(), *counts]
    highest = StepCount._make(map(max, zip(*ranks, strict=True)))
    began_at = min((rank.began_at for rank in ranks if rank.began_at), default=0.0)
    return highest._replace(signs=sum(rank.signs for rank in ranks), began_at=began_at)


def file_time() -> float:
    """Return the Unix time by the clock that stamps files, which lags ``time.time`` by milliseconds."""
    return time.clock_gettime(CLOCK_REALTIME_COARSE)


@functools.cache
def memory_file(name: bytes, pid: int) -> int:
    return int(ctypes.CDLL(None).memfd_create(name, 1))  # closed on exec; some Pythons lack it


def new_slot(position: int) -> str:
    """Clear the count of the rank at ``position``, and return the value of its ``VARIABLE``."""
    file = memory_file(b"fthsdp-steps", os.getpid())
    os.pwrite(file, bytes(SLOT.size), position * SLOT.size)
    return f"/proc/{os.getpid()}/fd/{file}:{position}"


def read_slot(position: int) -> StepCount:
    file = memory_file(b"fthsdp-steps", os.getpid())
    return StepCount(*SLOT.unpack(os.pread(file, SLOT.size, position * SLOT.size)))


class StepCounter:
    """Counts this rank's optimizer steps and other signs of life, until the script makes a Trainer."""

    def __init__(self) -> None:
        self.count = StepCount()
        self._steps = weakref.WeakKeyDictionary[Any, int]()  # of each optimizer
        self._is_counting = False
        self._has_compiled_step = False
        self._slot: tuple[int, int] | None = None  # a descriptor and an offset
        self._lock = threading.RLock()
        self.on_note: Callable[[], object] = lambda: None

    @property
    def optimizers(self) -> list[Any]:
        """Those that have taken a step."""
        return list(self._steps)

    def open(self) -> None:
        path, _, position = os.environ.get(VARIABLE, "").partition(":")
        with contextlib.suppress(OSError):  # there is none in a job of several replicas
            self._slot = os.open(path, os.O_WRONLY), int(position) * SLOT.size

    def start(self) -> None:
        """Begin to count. Call it after ``open``, once torch is imported."""
        if self._slot is not None:
            self._is_compiling = sys.modules["torch"].compiler.is_compiling
            self._hook = sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(self._stepped)
            watch_until_joined(self)
            self._is_counting = True
            self.note(is_watched=True)

    def remove(self) -> None:
        self._hook.remove()
        self._is_counting = False
        self._has_compiled_step = False
        self.note(step=0, signs=0, has_trainer=True)

    def look(self, evaluates: bool) -> None:
        """Note the signs of life between two steps. Another thread calls this about once a second."""
        if self._has_compiled_step:
            self._has_compiled_step = False
            self.note(step=max(self.count.step, self.count.began) + 1, signs=self.count.signs + 1)
        elif self._is_counting and evaluates:
            self.note(signs=self.count.signs + 1)

    def _stepped(self, optimizer: Any, args: object, kwargs: object) -> None:
        if self._is_compiling():  # a counter in traced code would be compiled anew at each step
            self._has_compiled_step = True
            return
        if optimizer not in self._steps:
            if STATE_MAKER in callers():
                return
            self._steps[optimizer] = max(0, (own_count(optimizer) or 0) - 1)
            with contextlib.suppress(AttributeError):  # a wrapper need not call Optimizer.__init__
                optimizer.register_state_dict_pre_hook(self._saving)
            if not self.count.began_at:
                self.note(began=self._steps[optimizer], began_at=file_time())
        self._steps[optimizer] += 1
        self.note(step=self._steps[optimizer], signs=self.count.signs + 1, is_saving=False)

    def _saving(self, optimizer: object) -> None:
        if not self.count.is_saving:
            self.note(saves=self.count.saves + 1, is_saving=True)

    def note_error(self, error: BaseException | None) -> None:
        """Note the exception that ends the script. Its message is left out, since it may hold the time."""
        if error is not None and "bdb" in sys.modules:
            from .failure_record import note_debugger_quit  # its imports must not precede the script's

            note_debugger_quit(error)
        if isinstance(error, SystemExit) and error.code:  # Hydra prints the script's exception, and exits
            error = error.__context__
        if not (self.count.step and isinstance(error, Exception)):
            return
        if not LOST_PEER.search("".join(traceback.format_exception_only(error))):
            lines = [(frame.f_code.co_name, line) for frame, line in traceback.walk_tb(error.__traceback__)]
            self.note(error=self.count.error or zlib.crc32(repr((type(error), lines)).encode()))

    def note(self, **fields: Any) -> None:
        """Change ``fields`` of the count, and show it to the launcher."""
        with self._lock:
            self.count = self.count._replace(**fields)
        if self._slot is not None:
            os.pwrite(self._slot[0], SLOT.pack(*self.count), self._slot[1])
        self.on_note()


def own_count(optimizer: Any) -> int | None:
    """Return the number of steps that the optimizer records, as Adam does, or None if it records none."""
    with contextlib.suppress(Exception):  # the state is the script's, and may hold anything
        return int(next(iter(optimizer.state.values()))["step"])
    with contextlib.suppress(Exception):  # the fused optimizers of Apex and Transformer Engine
        return int(optimizer.param_groups[0]["step"])
    return None


step_counter: Final = StepCounter()

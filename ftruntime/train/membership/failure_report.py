"""Reports a script's uncaught exception, as one line for the user and as a record for the launcher.

The code calls a ConfigError a *refusal*. If it is marked as final, the launcher does not restart the replica.
"""

import contextlib
import dis
import inspect
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType, TracebackType
from typing import Any, Final

from ftruntime.control.shrink_rules import ShrinkRules, write_rules
from ftruntime.driver import Work
from ftruntime.driver.process import AGAIN, FOR_GOOD
from ftruntime.health.failure_record import (
    JOB_REFUSED,
    FailureRecord,
    finished_record,
    is_debugger_quit,
    is_hook_error,
    note_debugger_quit,
    write_failure,
)
from ftruntime.health.heartbeat import RankError
from ftruntime.launch.ranks.exit_watch import exit_watch, is_clean_exit
from ftruntime.launch.ranks.launched_rank import script_end_hooks
from ftruntime.observe import echo, say, say_error
from ftruntime.observe._error_lines import cause_and_status, line_of, line_of_script
from ftruntime.protocol.config import Timeouts
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.file_limit import raise_file_limit

from .standalone import launched

BAD_INPUT: Final = 2
_SHOWN: Final = "_fthsdp_is_shown"  # marks an error, since a reference to it would keep tensors alive
# With these instructions, an exception leaves a comprehension, a generator or an ``except`` block.
_CLEAN_UP: Final = ("SWAP", "COPY", "POP_TOP", "STORE_FAST", "POP_EXCEPT", "CALL_INTRINSIC_1", "RERAISE")
_LOOP_CODE: Final = "ftruntime.train."
_CAUGHT_S: Final = 1.0  # a sweep catches its trials' errors, so a quicker save prints none of them


class LayoutError(ConfigError):
    """Raised when a replica that has lost GPUs cannot read or use the layout files of a full-size replica.
    The files may be stale and about to be replaced, so this error does not disable later shrinking."""


class MisfitError(ConfigError):
    """Raised when the script is incompatible with its job or adapter, and so would fail on any host."""

    is_final = True


def job_refusal(why: str) -> MisfitError:
    """Return the error for a script that would train a wrong model. The launcher then ends all replicas at
    once and saves nothing, so that the mended script begins where this one did."""
    write_failure(FailureRecord(0, JOB_REFUSED, f"ConfigError: {why}"))
    return MisfitError(why)


class FailureReport:
    """Installs itself as ``sys.excepthook``. It prints one line for a ConfigError, and otherwise a traceback.

    shrink_rules:  set only if the replica runs without some of its GPUs. A ConfigError is then recorded in
                   this folder, so that the replica next starts with all of its GPUs
    """

    shrink_rules: Path | None = None

    def __init__(self) -> None:
        hook = sys.excepthook
        self._next: Callable[..., object] = hook._next if isinstance(hook, FailureReport) else hook
        self._rank = ""
        self.before_exit: Callable[[BaseException], object] = lambda error: None
        self._step: int | None = None
        self._samples: tuple[int, int] | None = None  # a stream, and the first sample of the step in it
        self._round_s = Timeouts().round
        sys.excepthook = self
        if launched():
            exit_watch.open(self._describe)
            script_end_hooks[:] = [self._script_ended]

    def prepared(self, rank: str, round_s: float) -> None:
        """Record that ``rank`` has built its Trainer. A later ConfigError is the script's fault, and causes
        no restart."""
        self._round_s = round_s
        self._rank = rank
        exit_watch.before_loop()

    def working(self, rank: str, work: Work) -> None:
        """Note the step and samples of ``work``, so that a failure in its body or update can name them."""
        self._rank = rank
        if work.is_ordered and work.ranges:
            first = work.ranges[0]
            self._step = work.step
            self._samples = (first.stream, first.start)

    def finished(self, rank: str, step: int) -> None:
        """Note that the loop has ended at ``step``. A restarted rank may get here without any work."""
        self._rank = rank
        self._step = step
        self._samples = None

    def raised(self, error: BaseException | None, may_be_caught: bool) -> None:
        """Show the launcher ``error`` now, since the script's cleanup may keep this process from exiting."""
        if isinstance(error, SystemExit):
            if error.code != AGAIN:
                exit_watch.failed(error, has_ended=bool(error.code))
        elif error is not None:
            exit_watch.failed(error, has_ended=not may_be_caught)

    def _describe(self, error: BaseException) -> RankError:
        cause, status = cause_and_status(error)
        if isinstance(error, ConfigError):
            status = self._status_of(error)
        return RankError(finished_record(self._record(cause)), status, time.time(), self._round_s)

    def _record(self, error: BaseException) -> FailureRecord:
        kind, is_hook = type(error).__name__, is_hook_error(error)
        return FailureRecord(self._step or 0, kind, _line_of(error), self._samples, is_hook=is_hook)

    def _script_ended(self, error: BaseException | None) -> None:
        if error is None or is_clean_exit(error):
            exit_watch.succeeded()
        else:
            self.raised(error, may_be_caught=False)

    def _status_of(self, error: ConfigError) -> int:
        """What the loop refuses, it would refuse in every later life, unless this one is shrunk."""
        is_final = bool(self._rank) or getattr(error, "is_final", False)
        return FOR_GOOD if is_final and launched() and self.shrink_rules is None else BAD_INPUT

    @contextlib.contextmanager
    def showing(self, error: BaseException | None, may_be_caught: bool = True) -> Iterator[None]:
        """Print the traceback of ``error`` ahead of this block's last save, which may take minutes."""
        note_debugger_quit(error)  # now, since another rank may exit first
        if not isinstance(error, Exception) or _SHOWN in vars(error) or is_debugger_quit(error):
            yield
        elif isinstance(error, ConfigError) or (may_be_caught and not launched()):
            timer = threading.Timer(_CAUGHT_S, self._show, [error, _traceback_of(error)])
            with contextlib.suppress(RuntimeError):  # the lack of threads may be the script's error
                timer.start()
            try:
                yield
            finally:
                timer.cancel()
                if timer.is_alive():  # its thread holds the error, and so the script's tensors
                    timer.join(_CAUGHT_S)
        else:
            self._show(error, _traceback_of(error))
            yield

    def _show(self, error: BaseException, text: str) -> None:
        vars(error)[_SHOWN] = True
        say(f"{self._rank} has left its loop with this error, and waits until its state is safe")
        echo(text)

    def __call__(self, kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        self.raised(error, may_be_caught=False)
        self.before_exit(error)  # a progress bar may have kept the loop from noticing the exception
        text = _line_of(error)
        if isinstance(error, ConfigError) and self.shrink_rules is not None:
            say_error(f"this replica cannot train shrunk: {error}{line_of_script(trace)}")
            if isinstance(error, LayoutError):
                raise SystemExit(BAD_INPUT)
            with contextlib.suppress(OSError):  # the launcher also gives up after two failed lives
                write_rules(self.shrink_rules, ShrinkRules(refusal=str(error)))
            raise SystemExit(AGAIN)
        if isinstance(error, ConfigError):
            echo(text + line_of_script(trace))
            if not sys.flags.inspect:
                raise SystemExit(self._status_of(error))
            return
        if not (_SHOWN in vars(error) and _only_prints(self._next)):
            self._next(kind, error, trace)
        if self._step is not None and isinstance(error, Exception) and launched():
            write_failure(self._record(error))
            samples = (
                f", from sample {self._samples[1]} of stream {self._samples[0]}" if self._samples else ""
            )
            say_error(f"{self._rank} ends: at step {self._step}{samples}: {text}")


def _line_of(error: BaseException) -> str:
    if isinstance(error, ConfigError) and "\nOriginal Traceback" in str(error):  # of a DataLoader's worker
        return f"{ConfigError.__name__}: {str(error).splitlines()[-1].split(': ', 1)[-1]}"
    return line_of(error, ConfigError if type(error) is MisfitError else type(error))  # the manual knows one


def _traceback_of(error: BaseException) -> str:
    """Format ``error`` as if it were uncaught, also with the callers that it has yet to reach."""
    raise_file_limit()  # the lines of source are read from files
    if isinstance(error, ConfigError):
        return f"{ConfigError.__name__}: {error}{line_of_script(error.__traceback__)}"
    report = traceback.TracebackException.from_exception(error)
    if error.__traceback__ is not None and (caller := error.__traceback__.tb_frame.f_back) is not None:
        report.stack[:0] = traceback.extract_stack(caller)
    return "".join(report.format()).rstrip()


def _only_prints(hook: Callable[..., object]) -> bool:
    """Whether ``hook`` is Python's own excepthook, perhaps within torch's, which adds the rank."""
    if getattr(hook, "__name__", "") == "_distributed_excepthook":
        hook = inspect.getclosurevars(hook).nonlocals.get("old_hook", hook)
    return hook is sys.__excepthook__


class _Unwinding:
    """Calls ``then(error, may_be_caught)`` before the script runs its next instruction.

    Python hides an exception from the iterator of the loop that it ends. It shows again once a handler is
    entered, or an excepthook is called. Either may destroy the process group or change the weights, so the
    last save must come first. Only a trace function runs in between. ``error`` is None if there is none.
    """

    def __init__(self, then: Callable[[BaseException | None, bool], object]) -> None:
        self._then = then
        self._is_in_handler = False
        self._last_uncaught = getattr(sys, "last_value", None)
        stack = (frame for frame, _ in traceback.walk_stack(sys._getframe(1)))
        self._frames = [one for one in stack if not one.f_globals.get("__name__", "").startswith(_LOOP_CODE)]

    def follow(self) -> None:
        if sys.gettrace() is None and not sys.is_finalizing():  # a debugger or coverage may be tracing
            sys.settrace(self._at_call)  # first, or beside a profiler Python would trace no instructions
            self._trace_frames(self._at_instruction)

    def _trace_frames(self, function: Callable[[FrameType, str, object], Any] | None) -> None:
        for frame in self._frames:
            frame.f_trace, frame.f_trace_opcodes = function, function is not None

    def _at_instruction(self, frame: FrameType, event: str, argument: object) -> Any:
        if event not in ("line", "opcode"):
            return
        instruction = dis.opname[frame.f_code.co_code[frame.f_lasti]]
        if instruction == "PUSH_EXC_INFO":
            self._is_in_handler = True
        elif self._is_in_handler and isinstance(sys.exception(), GeneratorExit):  # as in a progress bar
            frame.f_trace, self._is_in_handler = None, False
        elif self._is_in_handler or instruction not in _CLEAN_UP:
            self._end(sys.exception() if self._is_in_handler else None, may_be_caught=True)

    def _at_call(self, frame: FrameType, event: str, argument: object) -> None:
        if (uncaught := getattr(sys, "last_value", None)) is not self._last_uncaught:
            self._end(uncaught, may_be_caught=False)
        elif frame.f_back is None and frame.f_globals is vars(threading):  # sys.exit has ended the script
            self._end(None, may_be_caught=False)

    def _end(self, error: BaseException | None, may_be_caught: bool) -> None:
        sys.settrace(None)
        self._trace_frames(None)
        self._frames.clear()  # a progress bar's frame would keep the loop open
        self._then(error, may_be_caught)


@contextlib.contextmanager
def final_refusals() -> Iterator[None]:
    """Mark a ConfigError from this block or decorated function as one that no restart would mend.

    If the script does not catch it, it is printed as one line, and the launcher gives the replica up at once.
    """
    try:
        yield
    except ConfigError as error:
        # Only now, because the hook that a process group installs would swallow the line of an earlier one.
        if not isinstance(sys.excepthook, FailureReport):
            FailureReport()
        vars(error)["is_final"] = True  # it keeps its class, whose name reports show
        raise

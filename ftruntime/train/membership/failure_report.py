"""Reports a script's uncaught exception, as one line for the user and as a record for the launcher.

The code calls a ConfigError a *refusal*. If it is marked as final, the launcher does not restart the replica.
"""

from __future__ import annotations

import contextlib
import sys
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from types import TracebackType
from typing import Final

from ftruntime.driver import Work
from ftruntime.driver.process import AGAIN, FOR_GOOD
from ftruntime.failure_record import FailureRecord, write_failure
from ftruntime.observe import echo, say_error
from ftruntime.protocol.errors import ConfigError
from ftruntime.shrink_rules import ShrinkRules, write_rules

from .standalone import launched

BAD_INPUT: Final = 2
LIBRARIES: Final = ("torch", "ftruntime", "fthsdp", "contextlib", "importlib", "runpy")


class LayoutError(ConfigError):
    """Raised when a replica that has lost GPUs cannot read or use the layout files of a full-size replica.
    The files may be stale and about to be replaced, so this error does not disable later shrinking."""


class MisfitError(ConfigError):
    """Raised when the script is incompatible with its job or adapter, and so would fail on any host."""

    is_final = True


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
        sys.excepthook = self

    def prepared(self, rank: str) -> None:
        """Record that ``rank`` has built its Trainer. A later ConfigError is the script's fault, and causes
        no restart."""
        self._rank = rank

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

    def __call__(self, kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        self.before_exit(error)  # a progress bar may have kept the loop from noticing the exception
        name = ConfigError.__name__ if kind is MisfitError else kind.__name__  # the manual knows one
        text = f"{name}: {next(iter(str(error).splitlines()), '')}"
        if isinstance(error, ConfigError) and self.shrink_rules is not None:
            say_error(f"this replica cannot train shrunk: {error}{_line_of_script(trace)}")
            if isinstance(error, LayoutError):
                raise SystemExit(BAD_INPUT)
            with contextlib.suppress(OSError):  # the launcher also gives up after two failed lives
                write_rules(self.shrink_rules, ShrinkRules(refusal=str(error)))
            raise SystemExit(AGAIN)
        if isinstance(error, ConfigError):
            echo(text + _line_of_script(trace))
            if not sys.flags.inspect:  # what the loop refuses, it would refuse in every later life
                is_final = bool(self._rank) or getattr(error, "is_final", False)
                raise SystemExit(FOR_GOOD if is_final and launched() else BAD_INPUT)
            return
        self._next(kind, error, trace)
        if self._step is not None and isinstance(error, Exception) and launched():
            write_failure(FailureRecord(self._step, kind.__name__, text, self._samples))
            samples = (
                f", from sample {self._samples[1]} of stream {self._samples[0]}" if self._samples else ""
            )
            say_error(f"{self._rank} ends: at step {self._step}{samples}: {text}")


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


def _line_of_script(trace: TracebackType | None) -> str:
    """Return " (FILE, line N)" for the innermost frame of ``trace`` outside ``LIBRARIES``, or ""."""
    found = ""
    for frame, line in traceback.walk_tb(trace):
        if frame.f_globals.get("__name__", "").partition(".")[0] in LIBRARIES:
            continue
        found = f" ({Path(frame.f_code.co_filename).name}, line {line})"
    return found

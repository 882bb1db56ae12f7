"""Progress on standard error: a live view on a terminal, otherwise periodic lines.

Nothing here writes to standard output, which belongs to the result.
"""

import sys
import time
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Self, TextIO

from ..results.summary import clock

if TYPE_CHECKING:
    from ..emulation import Emulation

LINE_SECONDS = 5.0  # wall time between the lines where there is no terminal
STATES = ("up", "catching up", "restarting", "down")


class Display:
    """Shows a command's progress within a ``with`` block, unless it is ``quiet``."""

    def __init__(self, quiet: bool, stream: TextIO | None = None) -> None:
        self._quiet, self._stream = quiet, stream or sys.stderr
        self._began = self._last = time.monotonic()
        self._live: Any = None

    def __enter__(self) -> Self:
        if not self._quiet and self._stream.isatty():
            from rich.console import Console
            from rich.live import Live

            console = Console(file=self._stream, highlight=False)
            self._live = Live(console=console, transient=True, auto_refresh=False, redirect_stdout=False)
            self._live.start()
        return self

    def __exit__(self, *exception: object) -> None:
        if self._live is not None:
            self._live.stop()

    @property
    def wall_s(self) -> float:
        return time.monotonic() - self._began

    def is_due(self, live_s: float = 0.0) -> bool:
        """Return whether the caller should show its progress now. A terminal gets it every ``live_s``."""
        now = time.monotonic()
        if self._quiet or now - self._last < (LINE_SECONDS if self._live is None else live_s):
            return False
        self._last = now
        return True

    def say(self, line: str, view: object = None) -> None:
        """Print ``line``. A terminal shows it, or else the ``view``, in place of the last one."""
        if self._live is None:
            self.note(line)
        else:
            self._live.update(view or line, refresh=True)

    def note(self, line: str) -> None:
        """Print a line that stays."""
        if self._live is not None:
            self._live.console.print(line)
        elif not self._quiet:
            print(line, file=self._stream, flush=True)


class Progress(Display):
    """Shows the progress of an emulation of ``steps``."""

    def __init__(self, steps: int, quiet: bool = False, stream: TextIO | None = None) -> None:
        super().__init__(quiet, stream)
        self._steps = steps
        self._has_built = False

    def meeting(self, here: int, workers: int) -> None:
        if self.is_due():
            self.say(f"{here} of {workers} workers are there")

    def building(self, ranks: int) -> None:
        if not self._has_built:  # a folded run may start again
            self.say(f"building {ranks:,} ranks")
        self._has_built = True

    def update(self, run: Emulation) -> None:
        """Show the run's current state. Called a few times a second."""
        if self.is_due():
            from rich.table import Table

            table = Table.grid(padding=(0, 2))
            for name, value in fields(run, self._steps, self.wall_s).items():
                table.add_row(f"[bold]{name}", value)
            self.say(one_line(run, self._steps, self.wall_s), table)

    def checking(self, done: int, total: int) -> None:
        if self.is_due():
            self.say(f"checking the event log: {done / max(1, total):.0%} of {total:,} entries")


def fields(run: Emulation, steps: int, wall: float) -> dict[str, str]:
    """Return the labels and values of the progress display. ``wall`` is the seconds since the run began."""
    return {
        "step": f"{run.step_reached:,} of {steps:,}{_left(run.step_reached, steps, wall)}",
        "virtual time": clock(run.now),
        "replicas": states(run.replica_states),
        "faults so far": f"{len(run.faults_injected):,}",
        "goodput": f"{run.effective_training_time:.1%}",
    }


def one_line(run: Emulation, steps: int, wall: float) -> str:
    """Return the progress of a run as one line. ``wall`` is the seconds since it began."""
    return " | ".join(f"{name} {value}" for name, value in fields(run, steps, wall).items())


def states(replicas: Sequence[str]) -> str:
    """How many replicas are in each state; "up" is always shown."""
    count = Counter(replicas)
    known = [name for name in STATES if count[name] or name == "up"]
    return ", ".join(f"{count[name]} {name}" for name in [*known, *sorted(set(count) - set(STATES))])


def _left(done: int, steps: int, wall: float) -> str:
    """Return the estimated remaining time as a suffix, or "" if the run has just begun or is done."""
    if not 0 < done < steps or wall < 2:
        return ""
    return f" (about {clock(wall / done * (steps - done))} left)"

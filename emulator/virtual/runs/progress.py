"""Progress on standard error: a live view on a terminal, otherwise periodic lines.

Nothing here writes to standard output, which belongs to the result.
"""

import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Any, Protocol, TextIO

from ..results.summary import clock

LINE_SECONDS = 5.0  # wall time between the lines where there is no terminal
STATES = ("up", "catching up", "restarting", "down")


class Running(Protocol):
    """The figures that the progress display reads from a running emulation."""

    now: float
    step_reached: int
    rounds: int
    messages: int
    faults_injected: Sequence[Any]
    replica_states: Sequence[str]
    effective_training_time: float


class Progress:
    """The base class of progress displays, which are context managers. By itself it shows nothing."""

    def __enter__(self) -> Progress:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    def meeting(self, here: int, workers: int) -> None:
        """Show that ``here`` of ``workers`` have connected. All such calls come before the other methods."""

    def building(self, ranks: int) -> None:
        """Show that the ranks are being created, which comes before the first ``update``."""

    def update(self, run: Running) -> None:
        """Show the run's current state. Called a few times a second."""

    def widening(self, window: int) -> None:
        """Show that the run restarts, now emulating each rank that the next ``window`` faults hit."""

    def checking(self, done: int, total: int) -> None:
        """Show that the checker has read ``done`` of ``total`` entries."""

    def stop(self) -> None:
        """End the display."""


class Lines(Progress):
    """Prints a progress line every ``LINE_SECONDS``, for logs and pipes."""

    def __init__(self, steps: int, stream: TextIO, clock: Callable[[], float] = time.monotonic) -> None:
        self._steps, self._stream, self._clock = steps, stream, clock
        self._began = self._last = clock()
        self._has_built = False

    def meeting(self, here: int, workers: int) -> None:
        if self._due():
            self._tell(_met(here, workers))

    def building(self, ranks: int) -> None:
        if not self._has_built:  # a folded run may start again
            self._tell(f"building {ranks:,} ranks")
        self._has_built = True

    def update(self, run: Running) -> None:
        if self._due():
            self._tell(one_line(run, self._steps, self._clock() - self._began))

    def checking(self, done: int, total: int) -> None:
        if self._due():
            self._tell(f"checking the event log: {_share(done, total)} of {total:,} entries")

    def _due(self) -> bool:
        now = self._clock()
        if now - self._last < LINE_SECONDS:
            return False
        self._last = now
        return True

    def _tell(self, line: str) -> None:
        self._stream.write(line + "\n")
        self._stream.flush()


class Live(Progress):
    """Shows progress on a terminal, as a few lines that are redrawn in place."""

    def __init__(self, steps: int, stream: TextIO) -> None:
        from rich.console import Console
        from rich.live import Live as RichLive

        self._steps = steps
        self._began = time.monotonic()
        self._live = RichLive(
            console=Console(file=stream), transient=True, auto_refresh=False, redirect_stdout=False
        )
        self._live.start()

    def meeting(self, here: int, workers: int) -> None:
        self._live.update(_table({"starting": _met(here, workers)}), refresh=True)

    def building(self, ranks: int) -> None:
        self._live.update(_table({"building": f"{ranks:,} ranks"}), refresh=True)

    def update(self, run: Running) -> None:
        self._live.update(_table(fields(run, self._steps, time.monotonic() - self._began)), refresh=True)

    def checking(self, done: int, total: int) -> None:
        text = f"{_share(done, total)} of {total:,} entries"
        self._live.update(_table({"checking the event log": text}), refresh=True)

    def stop(self) -> None:
        self._live.stop()


def _met(here: int, workers: int) -> str:
    return f"{here} of {workers} workers are there"


def progress(steps: int, quiet: bool = False, stream: TextIO | None = None) -> Progress:
    """The display that suits ``stream`` (default: standard error)."""
    stream = sys.stderr if stream is None else stream
    if quiet:
        return Progress()
    return Live(steps, stream) if stream.isatty() else Lines(steps, stream)


def fields(run: Running, steps: int, wall: float) -> dict[str, str]:
    """Return the labels and values of the progress display. ``wall`` is the seconds since the run began."""
    return {
        "step": f"{run.step_reached:,} of {steps:,}{_left(run.step_reached, steps, wall)}",
        "virtual time": clock(run.now),
        "replicas": states(run.replica_states),
        "faults so far": f"{len(run.faults_injected):,}",
        "goodput": f"{run.effective_training_time:.1%}",
    }


def one_line(run: Running, steps: int, wall: float) -> str:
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


def _share(done: int, total: int) -> str:
    return f"{done / total:.0%}" if total else "0%"


def _table(rows: dict[str, str]) -> Any:
    from rich.table import Table

    table = Table.grid(padding=(0, 2))
    for name, value in rows.items():
        table.add_row(f"[bold]{name}", value)
    return table

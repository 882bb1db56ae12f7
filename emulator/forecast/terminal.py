"""Terminal output of a validation: a progress bar, then a short answer."""

import sys
import time
from collections.abc import Iterable
from datetime import date
from types import TracebackType
from typing import TYPE_CHECKING, Any, TextIO

from emulator.forecast.records.rows import printable
from emulator.virtual.results.summary import clock
from faultinject.verdict_tables import titled_table

from .answer import Answer
from .capacity import Check
from .first_screen import decision, headline
from .labels import label
from .plan import Plan

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

LINE_SECONDS = 5.0  # wall time between the lines where there is no terminal
LONG_SECONDS = 1800.0  # With more wall time left than this, the user is told how to shorten it.
PACE_SECONDS = 20.0  # The pace is not judged earlier, because the first steps include the start.
SHORTEN = (
    "This takes long, because every step of every recovery is emulated. Press Ctrl-C and give fewer --hours "
    "or --seeds, or check model.step and failures.mtbf: those of a small trial job make many steps."
)
NO_GPU = "No GPU has run fthsdp yet."


class ProgressBar:
    """A context manager that shows progress on standard error: a bar on a terminal, else occasional lines.

    total: the number of steps that all runs together will commit
    """

    def __init__(self, total: int, quiet: bool = False, stream: TextIO | None = None) -> None:
        self._total, self._quiet = total, quiet
        self._stream = sys.stderr if stream is None else stream
        self._began = self._last = time.monotonic()
        self._first: int | None = None  # steps that were done before
        self._bar: Any = None
        self._advised = quiet

    def __enter__(self) -> ProgressBar:
        if not self._quiet and self._stream.isatty():
            from rich.console import Console
            from rich.progress import Progress

            self._bar = Progress(console=Console(file=self._stream), transient=True)
            self._bar.add_task("steps emulated", total=self._total)
            self._bar.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._bar is not None:
            self._bar.stop()

    def update(self, steps: int) -> None:
        """Show that ``steps`` steps are done."""
        if self._first is None:
            self._first = steps
        now = time.monotonic()
        self._advise(steps, now - self._began)
        if self._bar is not None:
            self._bar.update(0, completed=steps)
        elif not self._quiet and now - self._last >= LINE_SECONDS:
            self._last = now
            self._stream.write(self._line(steps, now - self._began) + "\n")
            self._stream.flush()

    def _advise(self, steps: int, wall: float) -> None:
        """Print once how to get an answer sooner, if the remaining runs will take long."""
        if self._advised or wall < PACE_SECONDS or self._seconds_left(steps, wall) < LONG_SECONDS:
            return
        self._advised = True
        if self._bar is not None:
            self._bar.console.print(SHORTEN, highlight=False)
        else:
            print(SHORTEN, file=self._stream, flush=True)

    def _seconds_left(self, steps: int, wall: float) -> float:
        """Return the wall time that the remaining steps need, or 0 if the pace is not known yet."""
        new = steps - (self._first or 0)
        return wall / new * (self._total - steps) if new else 0.0

    def _line(self, steps: int, wall: float) -> str:
        left = f" (about {clock(self._seconds_left(steps, wall))} left)" if steps != self._first else ""
        return f"{steps:,} of {self._total:,} steps emulated{left}"


def show(found: Answer, console: Console) -> None:
    """Print the answer: the verdict first, then what it rests on."""
    verdict = "[bold green]GO[/]" if found.go else "[bold red]NO-GO[/]"
    console.print(f"{verdict}  {headline(found)}", soft_wrap=True)
    for name, text in decision(found, date.today()):
        console.print(f"  {name}: {text}", soft_wrap=True, markup=False)
    for line in (_examined(found), *found.bursts):
        console.print(f"  {line}", soft_wrap=True, markup=False)
    console.print()
    console.print(_assumptions(found))
    console.print(_checks([*found.capacity, *found.acceptance]))
    if found.systems:
        console.print(_systems(found))
    if found.plan:
        console.print(_worse(found.plan))
        for line in questions(found):
            console.print(line, soft_wrap=True, markup=False)


def basis(found: Answer) -> str:
    """Return the note that says whether the forecast comes from arithmetic alone or from emulation."""
    models = (
        " The protocol is the real one; "
        "times of compute, restarts and network are models, as good as the assumptions."
    )
    return f"{NO_GPU} {_examined(found)}{models if found.effective else ''}"


def not_tested(found: Answer) -> str:
    """Return the line with which the terminal's answer ends."""
    protocol = "; the protocol under failures" if found.effective is None else ""
    return f"Not tested: your script; real GPUs and networks, whose times are modelled{protocol}. {NO_GPU}"


def _examined(found: Answer) -> str:
    if found.effective is None:
        return "This is arithmetic on the job's figures."
    struck = sum(failures for _, _, failures, _ in found.seeds)
    hours = f"{round(found.virtual_hours, 1):,g} hours"
    if skipped := round(found.skipped_hours, 1):
        hours += f" ({skipped:,g} h without events were fast-forwarded)"
    kinds = f", and on one run for each of {len(found.kinds)} kinds of failure" if found.kinds else ""
    return f"The forecast rests on {struck:,} emulated failure{'s' * (struck != 1)} in {hours}{kinds}."


def questions(found: Answer) -> list[str]:
    """Return the lines on the plan: days, lost GPU-hours, spare hosts, maintenance and buildings."""
    plan = found.plan
    if plan is None:
        return []
    ours, synchronous = plan.bills[-1], plan.bills[0]
    other = f"with {label(synchronous.system)}"
    costs = []
    if ours.cost is not None and synchronous.cost is not None:
        costs = [f"cost in your currency: {ours.cost:,.0f} ({synchronous.cost:,.0f} {other})"]
    return [
        f"{plan.days:g} days of training take {ours.days:,.1f} days ({synchronous.days:,.1f} days {other})",
        f"GPU-hours not spent training, idle spares included: {ours.gpu_hours_lost:,.0f} "
        f"({synchronous.gpu_hours_lost:,.0f} {other})",
        *costs,
        f"spare hosts needed: {plan.spare_hosts:,}",
        f"maintenance: {plan.maintenance}",
        f"loss of a building: {plan.building}",
        *([f"ring: {plan.ring}"] if plan.ring else []),
        *([f"requests to an object store: {plan.requests}"] if plan.requests else []),
    ]


def _worse(plan: Plan) -> Table:
    table = titled_table("if things are worse than the job file says")
    for name in ("", "goodput", "95% CI from", ""):
        table.add_column(name, justify="right" if name else "left")
    for each in plan.worse:
        table.add_row(each.what, f"{each.effective:.1%}", f"{each.low:.1%}", "go" if each.go else "no-go")
    return table


def _assumptions(found: Answer) -> Table:
    from rich.text import Text

    table = titled_table("assumptions")
    for name in ("figure", "value", "source", ""):
        table.add_column(name)
    for each in found.assumptions:
        table.add_row(each.name, each.value, label(each.source.kind), Text(printable(each.source.note)))
    return table


def _checks(checks: Iterable[Check]) -> Table:
    from rich.text import Text

    table = titled_table("checks")
    for name in ("check", "", "why"):
        table.add_column(name)
    for each in checks:
        advice = f"; {each.mend}" if each.ok and each.mend else ""  # that of a failure is in the verdict
        table.add_row(label(each.name), each.verdict, Text(each.why + advice))
    return table


def _systems(found: Answer) -> Table:
    table = titled_table("compared with other systems, under the same failures")
    table.pad_edge = False  # or it needs more than 80 columns
    table.add_column("system")
    for name in ("goodput", "commit", "stalled", "replica down"):
        table.add_column(name, justify="right")
    for each in found.systems:
        shares = (each.effective, each.commit, each.stalled, each.away)
        table.add_row(label(each.name), *(f"{max(0.0, share):.1%}" for share in shares))
    return table

"""Terminal output of a validation: a progress bar, then a short answer."""

from collections.abc import Iterable, Iterator
from datetime import date
from typing import TextIO

from rich.console import Console
from rich.progress import Progress
from rich.table import Table
from rich.text import Text

from emulator.forecast.records.rows import printable
from emulator.virtual.results.summary import clock
from emulator.virtual.runs.progress import Display
from faultinject.verdict_tables import titled_table

from .answer import Answer
from .first_screen import decision, headline
from .labels import label
from .plan import Plan

LONG_SECONDS = 1800.0  # With more wall time left than this, the user is told how to shorten it.
PACE_SECONDS = 20.0  # The pace is not judged earlier, because the first steps include the start.
SHORTEN = (
    "This takes long, because every step of every recovery is emulated. Press Ctrl-C and give fewer --hours "
    "or --seeds, or check model.step and failures.mtbf: those of a small trial job make many steps."
)
NO_GPU = "No GPU has run fthsdp yet."


class ProgressBar(Display):
    """Shows how many of the ``total`` steps of all runs are committed."""

    def __init__(self, total: int, quiet: bool = False, stream: TextIO | None = None) -> None:
        super().__init__(quiet, stream)
        self._total = total
        self._first: int | None = None  # steps that were done before
        self._advised = False
        self._bar = Progress()
        self._task = self._bar.add_task("steps emulated", total=total)

    def update(self, steps: int) -> None:
        """Show that ``steps`` steps are done. If the rest will take long, say once how to shorten it."""
        if self._first is None:
            self._first = steps
        new = steps - self._first
        left_s = self.wall_s / new * (self._total - steps) if new else 0.0
        if not self._advised and self.wall_s >= PACE_SECONDS and left_s >= LONG_SECONDS:
            self._advised = True
            self.note(SHORTEN)
        if self.is_due():
            self._bar.update(self._task, completed=steps)
            left = f" (about {clock(left_s)} left)" if new else ""
            self.say(f"{steps:,} of {self._total:,} steps emulated{left}", self._bar)


def show(found: Answer, console: Console) -> None:
    """Print the answer: the verdict first, then what it rests on."""
    verdict = "[bold green]GO[/]" if found.go else "[bold red]NO-GO[/]"
    console.print(f"{verdict}  {headline(found)}", soft_wrap=True)
    for name, text in decision(found, date.today()):
        console.print(f"  {name}: {text}", soft_wrap=True, markup=False)
    for line in (_examined(found), *found.bursts):
        console.print(f"  {line}", soft_wrap=True, markup=False)
    console.print()
    rows = [(a.name, a.value, label(a.source.kind), printable(a.source.note)) for a in found.assumptions]
    console.print(_table("assumptions", ("figure", "value", "source", ""), rows))
    checks = [  # The remedy for a failed check is in the verdict.
        (label(each.name), each.verdict, f"{each.why}; {each.mend}" if each.ok and each.mend else each.why)
        for each in (*found.capacity, *found.acceptance)
    ]
    console.print(_table("checks", ("check", "", "why"), checks))
    if found.plan:
        console.print(_systems(found))
        console.print("\n".join(plan_lines(found.plan)), soft_wrap=True, markup=False)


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


def plan_lines(plan: Plan) -> Iterator[str]:
    ours, synchronous = plan.bills[-1], plan.bills[0]
    other = f"with {label(synchronous.system)}"
    yield f"{plan.days:g} days of training take {ours.days:,.1f} days ({synchronous.days:,.1f} days {other})"
    lost = f"{ours.gpu_hours_lost:,.0f} ({synchronous.gpu_hours_lost:,.0f} {other})"
    yield f"GPU-hours not spent training, idle spares included: {lost}"
    if ours.cost is not None and synchronous.cost is not None:
        yield f"cost in your currency: {ours.cost:,.0f} ({synchronous.cost:,.0f} {other})"
    yield f"spare hosts needed: {plan.spare_hosts:,}"
    yield f"loss of a building: {plan.building}"
    if plan.ring:
        yield f"ring: {plan.ring}"


def _table(title: str, columns: Iterable[str], rows: Iterable[Iterable[str]]) -> Table:
    table = titled_table(title)
    for name in columns:
        table.add_column(name)
    for row in rows:
        table.add_row(*map(Text, row))
    return table


def _systems(found: Answer) -> Table:
    table = _table("compared with other systems, under the same failures", ["system"], ())
    table.pad_edge = False  # or it needs more than 80 columns
    for name in ("goodput", "commit", "stalled", "replica down"):
        table.add_column(name, justify="right")
    for each in found.systems:
        shares = (each.effective, each.commit, each.stalled, each.away)
        table.add_row(label(each.name), *(f"{max(0.0, share):.1%}" for share in shares))
    return table

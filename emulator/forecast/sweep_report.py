"""Output of a sweep: a table in the terminal, and a page with its curves."""

from typing import Any

from rich import box
from rich.console import Console
from rich.table import Table

from ._sooner import LONGEST_DAYS
from .capacity import Check
from .compare import OURS, SYNCHRONOUS
from .figures import Figure, figure
from .first_screen import DOES_NOT_PAY
from .report import rendered
from .sweep import Point, Swept

COLOURS = ("@phase1", "@train", "@away", "@phase3", "@phase4", "@lost", "@phase5")
DAYS_NOTE = "The days in parentheses are those of checkpoint and restart."


def show(swept: Swept, console: Console) -> None:
    """Print every combination, and the best."""
    table = Table(box=box.SIMPLE, pad_edge=False, caption=DAYS_NOTE, caption_justify="left")
    for name in [*map(_short, swept.axes), "min_replicas used", "goodput", "days", "GPU memory", ""]:
        table.add_column(name, justify="right" if name else "left")
    for point in swept.points:
        found = point.answer.effective
        trains = f"{found.mean:.1%} ({found.low:.1%} to {found.high:.1%})" if found else "does not fit"
        mark = "go" if point.answer.go else "no-go"
        least = str(point.answer.job.min_replicas)
        memory = f"{_memory(point).used:,.1f} GiB"
        table.add_row(*map(said, point.values), least, trains, _days(point), memory, mark)
    console.print(table)
    best = best_of(swept)
    if best and not swept.go:
        closest = f"; closest: {best}" if swept.best else ""
        console.print(f"NO-GO: no combination passes every check{closest}", soft_wrap=True)
    else:
        console.print(f"best: {best}" if best else "no settings are sound; the report has the reasons")
    for line in _sooner_lines(swept):
        console.print(line, soft_wrap=True, markup=False)


def said(value: object) -> str:
    """Format a setting's value as a person would write it."""
    return f"{value:g}" if isinstance(value, float) else str(value)


def best_of(swept: Swept) -> str:
    """Return the best settings of a sweep in words, or "" if none pass the checks."""
    if swept.best is None:
        return ""
    return ", ".join(f"{said(value)} {_short(name)}" for name, value in swept.best.items()) or "sound"


def page(swept: Swept, command: str) -> str:
    """Return the report of a sweep, as self-contained HTML."""
    job = swept.job
    figures = {"effective": _curves(swept, trains=True), "memory": _curves(swept, trains=False)}
    best = {"s": swept, "best": best_of(swept), "marked": [_is_best(swept, point) for point in swept.points]}
    title = job.name or f"{job.cluster.gpus:,} GPUs"
    days = {"days": _days, "days_note": DAYS_NOTE, "sooner": _sooner_lines(swept)}
    return rendered(
        "sweep.html", swept, figures, job, title=title, said=said, command=command, **best, **days
    )


def _days(point: Point) -> str:
    """Return the days that fthsdp takes, and in parentheses those that checkpoint and restart takes."""
    if point.answer.plan is None:
        return ""
    days = {
        bill.system: f"{bill.days:,.1f}" if bill.days <= LONGEST_DAYS else "never"
        for bill in point.answer.plan.bills
    }
    return f"{days[OURS]} ({days[SYNCHRONOUS]})"


def _sooner_lines(swept: Swept) -> list[str]:
    """Return a line for each combination with the best settings in which fthsdp does not end first."""
    lines = []
    for point in swept.points:
        # If only the failures vary, there is nothing to choose, and each combination counts.
        if point.answer.sooner and (swept.best == {} or _is_best(swept, point)):
            values = zip(swept.axes, point.values, strict=True)
            settings = ", ".join(f"{said(value)} {_short(name)}" for name, value in values)
            found = point.answer.sooner
            lines.append(f"{DOES_NOT_PAY} with {settings}: {found.text} {found.remedy}")
    return lines


def _is_best(swept: Swept, point: Point) -> bool:
    values = dict(zip(swept.axes, point.values, strict=True))
    return bool(swept.best) and all(values[name] == value for name, value in (swept.best or {}).items())


def _short(place: str) -> str:
    return place.partition(".")[2].replace("_", " ")


def _memory(point: Point) -> Check:
    return next(check for check in point.answer.capacity if check.name == "GPU memory")


def _curves(swept: Swept, trains: bool) -> Figure:
    """Plot training time (if ``trains``) or GPU memory against the first swept setting, with a curve for each
    combination of the other settings."""
    groups: dict[tuple[Any, ...], list[Point]] = {}
    for point in swept.points:
        groups.setdefault(point.values[1:], []).append(point)
    data = [
        _curve(swept, others, points, COLOURS[number % len(COLOURS)], trains)
        for number, (others, points) in enumerate(groups.items())
    ]
    across = {"title": {"text": _short(swept.axes[0])}, "type": "category", "showgrid": False}
    up: Figure = {"ticksuffix": " %"} if trains else {"ticksuffix": " GiB", "rangemode": "tozero"}
    limit, line = _memory(swept.points[0]).limit, {"color": "@lost", "dash": "dot", "width": 1.5}
    shape = {"type": "line", "xref": "paper", "x0": 0, "x1": 1, "y0": limit, "y1": limit, "line": line}
    return figure(data, 340 if trains else 240, xaxis=across, yaxis={**up, "automargin": True},
                  showlegend=len(groups) > 1, shapes=[] if trains else [shape])  # fmt: skip


def _curve(swept: Swept, others: tuple[Any, ...], points: list[Point], colour: str, trains: bool) -> Figure:
    name = ", ".join(
        f"{_short(axis)} {said(value)}" for axis, value in zip(swept.axes[1:], others, strict=True)
    )
    curve: Figure = {
        "type": "scatter",
        "mode": "lines+markers",
        "name": name,
        "x": [said(point.values[0]) for point in points],
        "line": {"color": colour, "width": 2.5},
        "marker": {"size": 8},
        "hovertemplate": "%{x}: %{y:.1f}<extra>" + name + "</extra>",
    }
    if not trains:
        return {**curve, "y": [_memory(point).used for point in points]}
    shares = [point.answer.effective for point in points]
    error = {
        "type": "data",
        "symmetric": False,
        "array": [100 * (share.high - share.mean) if share else 0 for share in shares],
        "arrayminus": [100 * (share.mean - share.low) if share else 0 for share in shares],
        "thickness": 1.5,
    }
    return {**curve, "y": [100 * share.mean if share else None for share in shares], "error_y": error}

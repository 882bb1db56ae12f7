"""Reports on a fuzzing run: its progress line, its final tables, and report.json."""

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

from emulator.virtual.results.summary import clock, counts_table, release
from faultinject import KINDS, POINTS, Phase
from faultinject.fuzz import formats
from ftruntime.system.files import write_atomic

from .failure import REPORT
from .tally import Tally

if TYPE_CHECKING:
    from rich.console import Console

LIVE_SECONDS = 0.25  # wall time between updates on a terminal


def one_line(tally: Tally, goal: str, wall: float) -> str:
    rate = tally.schedules / wall if wall else 0.0
    return (
        f"{tally.schedules:,} schedules of {goal} | {rate:,.0f} a second"
        f" | {sum(tally.faults.values()):,} faults | {tally.virtual_years:.2f} virtual years"
        f" | {len(tally.failures)} failures"
    )


def show(tally: Tally, wall: float, console: Console) -> None:
    """Print the summary tables of a fuzzing run."""
    rate = tally.schedules / wall if wall else 0.0
    table = counts_table("campaign", "", {}, "")
    table.show_header = False
    table.add_row("schedules", f"{tally.schedules:,} ({rate:,.1f} a second)")
    table.add_row("virtual time", f"{tally.virtual_years:.3f} years")
    table.add_row("wall time", clock(wall))
    table.add_row("failures", f"{len(tally.failures):,}")
    console.print(table)
    console.print(counts_table("faults", "kind", {kind: tally.faults[kind] for kind in KINDS}))
    console.print(
        counts_table("faults by phase", "phase", {str(phase): tally.phases[phase] for phase in Phase})
    )
    console.print(
        counts_table("fault points", "point", {name: tally.points[name] for name in POINTS}, "reached")
    )
    console.print(counts_table("what the jobs went through", "event", dict(sorted(tally.events.items()))))
    console.print(counts_table("invariants", "invariant", tally.checked, "checked"))


def write_report(out: Path, figures: dict[str, Any], wall: float, interrupted: bool) -> dict[str, Any]:
    """Store a campaign's report in the folder ``out``, and return it. Raises OSError."""
    report = {"format": formats.REPORT, "version": release(), **figures}
    report |= {"wall_seconds": round(wall, 3), "interrupted": interrupted}
    write_atomic(out / REPORT, json.dumps(report, indent=1).encode() + b"\n")
    return report

"""``fthsdp fuzz --simulator``: runs a campaign of simulated histories, or replays one."""

import json
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, Final

import click
from msgspec.structs import replace

from emulator.simulator.client import Simulator
from emulator.simulator.draw import numbered
from emulator.simulator.history import History, Outcome
from emulator.simulator.reduce import reduced, write_failure
from emulator.virtual.pool import LOCAL, in_order
from emulator.virtual.results.summary import clock
from emulator.virtual.runs.progress import Display
from ftruntime.system.command_line import INTERRUPTED, OK, WRONG

from .campaign import batches
from .failure import ALIKE, FAILURES, REPORT
from .interrupts import heeding
from .report import LIVE_SECONDS, write_report

_simulator: Final = cache(Simulator)  # of this process; its children end with their standard input


@dataclass
class _Tally:
    schedules: int = 0
    virtual_s: float = 0.0
    kinds: Counter[str] = field(default_factory=Counter)
    unexamined: Counter[str] = field(default_factory=Counter)
    failures: dict[int, Outcome] = field(default_factory=dict)

    def add(self, outcome: Outcome) -> None:
        if outcome.findings:
            self.failures[self.schedules] = outcome
        self.schedules += 1
        self.virtual_s += outcome.virtual_s
        self.kinds.update(outcome.injected)
        self.unexamined.update(filter(None, [outcome.unexamined]))

    def __str__(self) -> str:
        return (
            f"{self.schedules:,} histories with {self.kinds.total():,} faults of {len(self.kinds)} kinds, "
            f"in {clock(self.virtual_s)} of virtual time: {len(self.failures):,} failed"
        )

    def as_json(self) -> dict[str, Any]:
        return {
            "schedules": self.schedules,
            "virtual_seconds": round(self.virtual_s),
            "faults_by_kind": dict(sorted(self.kinds.items())),
            "journals_not_checked": self.unexamined,
            "failures": [{"number": number, "labels": one.labels} for number, one in self.failures.items()],
        }


def _batch(seed: int, numbers: range) -> list[Outcome]:
    outcomes = (_simulator().run(numbered(seed, number)) for number in numbers)
    return [outcome if outcome.findings else replace(outcome, log=()) for outcome in outcomes]


def _outcomes(seed: int, numbers: Iterator[range], jobs: int, engine: str) -> Iterator[Outcome]:
    if engine == LOCAL and jobs == 1:
        return (outcome for batch in numbers for outcome in _batch(seed, batch))
    return in_order(_batch, seed, numbers, jobs, engine)


def run_campaign(
    out: Path,
    seed: int,
    jobs: int,
    engine: str,
    schedules: int | None,
    seconds: float | None,
    as_json: bool,
    quiet: bool,
) -> int:
    """Search, reduce and report, and return the exit status. Raises OSError, PoolError and SimulatorError."""
    tally, interrupted = _Tally(), False
    commands: dict[int, str] = {}

    def keep(number: int, small: History, outcome: Outcome) -> None:
        commands[number] = write_failure(
            out / FAILURES / f"{number:06d}", numbered(seed, number), small, outcome
        )

    with Display(quiet) as display, closing(_simulator()) as simulator:
        try:
            numbers = batches(schedules, seconds, size=1)
            for number, outcome in enumerate(heeding(_outcomes(seed, numbers, jobs, engine))):
                if outcome.findings:
                    keep(number, numbered(seed, number), outcome)
                tally.add(outcome)
                if display.is_due(LIVE_SECONDS):
                    display.say(str(tally))
            alike = Counter[tuple[str, ...]]()
            for number, outcome in tally.failures.items():
                alike[outcome.labels] += 1
                if alike[outcome.labels] <= ALIKE:
                    display.say(f"reducing history {number}: {outcome.findings[0]}")
                    small = reduced(numbered(seed, number), simulator.run)
                    keep(number, small, simulator.run(small))
        except KeyboardInterrupt:
            interrupted = True
    figures = {"simulator": True, "seed": seed, **tally.as_json()}
    report = write_report(out, figures, display.wall_s, interrupted)
    for number, outcome in tally.failures.items():
        click.echo(f"history {number}: {outcome.findings[0]}\n  {commands[number]}", err=True)
    if as_json:
        click.echo(json.dumps({**report, "out": str(out)}))
    else:
        for why, count in tally.unexamined.items():
            click.echo(f"fthsdp check did not judge {count:,} of the histories, because {why}")
        click.echo(f"report: {out / REPORT}\n{'interrupted after ' if interrupted else ''}{tally}")
    return INTERRUPTED if interrupted else WRONG if tally.failures else OK

"""Judges a fault-tolerant job that has run on mock GPUs, for ``fthsdp run`` and ``fthsdp launch``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import click

from emulator.rehearsal import summary
from emulator.rehearsal.progress import PROGRESS
from emulator.rehearsal.report import Stall, read_reports
from emulator.rehearsal.settings import Rehearsal
from ftruntime.protocol.errors import ConfigError

from ..cli import OK, one_line
from .check import judge


def check_job(rehearsal: Rehearsal, status: int) -> tuple[dict[str, Any] | None, list[str]]:
    """Check and print the guarantees of a job that has ended well, or has stalled after its first step.
    Return the result of ``fthsdp check --json``, if there is one, and a line for each problem."""
    folder = rehearsal.folder
    reports = read_reports(folder)
    has_stalled = any(isinstance(report, Stall) for report in reports)
    if status != OK and not (has_stalled and (folder / PROGRESS).exists()):
        return None, []
    if rehearsal.command and summary.largest_sizes(reports) is None:  # a launcher has no command
        raise ConfigError("the program ran no fthsdp Trainer: give it one, or leave --replicas out")
    click.echo(f"fthsdp check {folder}")
    verdict = judge(folder)
    click.echo(f"\n{summary.ranks_line(rehearsal)}")
    if rehearsal.folded:
        verdict.caveats.append(
            "only ranks with the script had a data loader; the others were dealt sample numbers"
        )
    verdict.show()
    problems = [f"the check has failed: {line}" for line in verdict.result.failures]
    for replica in sorted(rehearsal.targets.intersection(verdict.result.evidence.unreturned)):
        problems.append(
            f"replica {replica} never trained again; if the job ended first, move the fault earlier"
        )
    return verdict.as_json(), problems


def conclude(rehearsal: Rehearsal, problems: Sequence[str], status: int) -> None:
    """Print the last line, without which the check's "all is well" would read as the verdict."""
    if problems or status != OK:
        click.echo(f"dry run: FAILED, see {rehearsal.folder}: {one_line(next(iter(problems), ''))}", err=True)
    else:
        click.echo("dry run: PASSED; this verdict says nothing about what was substituted", err=True)

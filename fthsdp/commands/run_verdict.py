"""Judges a fault-tolerant job that has run on mock GPUs, for ``fthsdp run`` and ``fthsdp launch``."""

from __future__ import annotations

import contextlib
import re
import shutil
import sys
import textwrap
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

import click

from conformance.checker.guarantees import HELD, NOT_EXERCISED
from emulator.rehearsal import summary
from emulator.rehearsal.faults import has_struck, missed_occasions, victims
from emulator.rehearsal.progress import OUTPUT, PROGRESS
from emulator.rehearsal.report import Report, Sizes, Stall, Unexamined, read_reports
from emulator.rehearsal.settings import Rehearsal
from faultinject import kind_of
from faultinject.run_faults import SAVE_POINTS
from ftruntime.protocol.description import some
from ftruntime.protocol.errors import ConfigError

from ..cli import OK, one_line
from .check import CONVERGENCE, judge, limit_convergence

REPORT: Final = "report.txt"  # in the job's folder
SHOWN_LINES: Final = 20  # of the output of a job that has failed
NOISE: Final = re.compile(r"\S+ \S+ INFO |frame #\d+: |Exception raised from |\[[WI]\d+ |\s*$")


class Checked(NamedTuple):
    """What ``fthsdp check`` has found: its JSON, a line for each problem, and examples of the violations."""

    result: dict[str, Any] | None = None
    problems: Sequence[str] = ()
    violations: Sequence[str] = ()


def check_job(rehearsal: Rehearsal, status: int) -> Checked:
    """Check a job that has ended well, or has stalled after its first step, and begin its ``REPORT``."""
    folder = rehearsal.folder
    reports = read_reports(folder)
    has_stalled = any(isinstance(report, Stall) for report in reports)
    (folder / REPORT).unlink(missing_ok=True)
    if status != OK and not (has_stalled and (folder / PROGRESS).exists()):
        return Checked()
    if rehearsal.command and summary.largest_sizes(reports) is None:  # a launcher has no command
        raise ConfigError("the program ran no fthsdp Trainer: give it one, or leave --replicas out")
    click.echo("checking the journals", err=True)
    verdict = judge(folder)
    if rehearsal.folded:
        verdict.caveats.append(
            "only ranks with the script had a data loader; the others were dealt sample numbers"
        )
    verdict.caveats.extend(_missed(rehearsal))
    result = verdict.as_json()
    _name_witnesses(result, reports)
    with (folder / REPORT).open("w") as file, contextlib.redirect_stdout(file):
        verdict.show(result["guarantees"])
    problems = [f"the check has failed: {line}" for line in verdict.result.failures]
    for replica in sorted(_must_return(rehearsal).intersection(verdict.result.evidence.unreturned)):
        problems.append(
            f"replica {replica} never trained again; if the job ended first, move the fault earlier"
        )
    firsts = [str(found.first[0]) for found in verdict.result.invariants.values() if found.first]
    return Checked(result, problems, firsts)


def _must_return(rehearsal: Rehearsal) -> set[int]:
    """Return the replicas that must train again. A save may outlast the last step, and so may its faults."""
    at_saves = (
        fault
        for index, fault in enumerate(rehearsal.faults)
        if fault.point in SAVE_POINTS and has_struck(rehearsal.folder, index)
    )
    return rehearsal.targets.difference(*(victims(fault, rehearsal.shape) for fault in at_saves))


def _missed(rehearsal: Rehearsal) -> Iterator[str]:
    for index in missed_occasions(rehearsal.folder, rehearsal.faults):
        fault = rehearsal.faults[index]
        yield f"faults[{index}] ({kind_of(fault)}) was not injected: its target never reached {fault.point}"


def _name_witnesses(result: dict[str, Any], reports: Sequence[Report]) -> None:
    if names := sorted({report.tensor for report in reports if isinstance(report, Unexamined)}):
        why = (
            f"the mock cannot follow how training changes {some(names)}: raise --compute-mib, or try a "
            "smaller model; the rest of the state was recovered"
        )
        limit_convergence(result, NOT_EXERCISED, why)
    elif any(isinstance(report, Sizes) and report.witnessed for report in reports):
        checked_on = result["guarantees"][CONVERGENCE]["checked_on"]
        limit_convergence(result, HELD, f"{checked_on}; one element stood for each large tensor")


def conclude(
    rehearsal: Rehearsal,
    reports: Sequence[Report],
    checked: Checked,
    status: int,
    *,
    problems: Sequence[str],
    answer: Sequence[str],
    details: Sequence[str],
) -> None:
    """Print what explains a failure, the ``answer`` on memory and time, and last the guarantees. The
    ``details`` go only into the ``REPORT``."""
    folder = rehearsal.folder
    problems = [*problems, *checked.problems]
    if status != OK and (folder / OUTPUT).exists():
        with (folder / OUTPUT).open(errors="replace") as output:
            last = deque((line for line in output if not NOISE.match(line)), SHOWN_LINES)
        click.echo(f"the last warnings and errors in {folder / OUTPUT}:\n{''.join(last)}", err=True)
    lines = [*problems, *checked.violations, *(_missed(rehearsal) if checked.result else ())]
    if reports:
        lines += [summary.ranks_line(rehearsal), *answer, summary.substitutes_line(rehearsal, reports)]
    with (folder / REPORT).open("a") as file:
        file.writelines(f"{one_line(line)}\n" for line in (*lines, *details))
    lines.append(f"{'FAILED' if problems or status != OK else 'PASSED'}, see {folder / REPORT}")
    for line in lines:
        click.echo(f"dry run: {one_line(line)}", err=True)
    if checked.result:
        click.echo("\n".join(["", *_guarantee_lines(checked.result["guarantees"])]))


def _guarantee_lines(guarantees: dict[str, dict[str, str]]) -> Iterator[str]:
    columns = max(80, shutil.get_terminal_size().columns) if sys.stdout.isatty() else sys.maxsize
    width = max(len(each["verdict"]) for each in guarantees.values())
    for name, each in guarantees.items():
        start = f"{name:{len(CONVERGENCE)}}  {each['verdict']:{width}}  "
        yield textwrap.fill(start + each["checked_on"], columns, subsequent_indent=" " * len(start))

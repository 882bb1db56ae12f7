"""Carries a dry run out and judges it, for ``fthsdp run`` and ``fthsdp launch``."""

from __future__ import annotations

import contextlib
import re
import shutil
import sys
import textwrap
from collections import deque
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

from conformance.checker._lost import rounds_text
from conformance.checker.guarantees import HELD, NOT_EXERCISED
from emulator.rehearsal import step_time, summary
from emulator.rehearsal._attempts import Attempts
from emulator.rehearsal._load_bounds import measured_load
from emulator.rehearsal.faults import has_struck, missed_occasions, victims
from emulator.rehearsal.full_scale import write_emulation
from emulator.rehearsal.memory_fit import mock_error
from emulator.rehearsal.planning import write_planning
from emulator.rehearsal.progress import OUTPUT, PROGRESS
from emulator.rehearsal.report import (
    Report,
    Sizes,
    Stall,
    Stopped,
    Unexamined,
    read_reports,
    report,
    take_reports,
)
from emulator.rehearsal.settings import Rehearsal
from faultinject import kind_of
from faultinject.run_faults import SAVE_POINTS
from ftruntime.protocol.description import some
from ftruntime.protocol.errors import ConfigError

from ..cli import OK, WRONG, one_line
from .check import CONVERGENCE, judge, limit_convergence

NOT_TESTED: Final = 3  # an exit status
REPORT: Final = "report.txt"  # in the job's folder
SHOWN_LINES: Final = 20  # of the output of a job that has failed
NOISE: Final = re.compile(r"\S+ \S+ INFO |frame #\d+: |Exception raised from |\[[WI]\d+ |\s*$")


class Checked(NamedTuple):
    """What ``fthsdp check`` has found: its JSON, a line for each problem, and examples of the violations."""

    result: dict[str, Any] | None = None
    problems: Sequence[str] = ()
    violations: Sequence[str] = ()


def check_writable(option: str, file: Path | None) -> None:
    if file and (file.is_dir() or not file.absolute().parent.is_dir()):
        raise ConfigError(f"{option} {file} cannot be written: name a file in a folder that exists")


def carry_out(launch: Attempts, timing: step_time.Timing, json_file: Path | None, keep: bool) -> int:
    """Run ``launch``, print its verdict, and return the exit status. With ``keep``, its folder stays."""
    for file in filter(None, (json_file, timing.trace_file)):
        file.unlink(missing_ok=True)  # an earlier result must not pass for this one
    status = WRONG
    checked = Checked()
    rehearsal = launch.rehearsal
    try:
        status = launch.run()
        if rehearsal.replicas:
            checked = check_job(launch.rehearsal, status)
    except KeyboardInterrupt:
        report(rehearsal.folder, Stopped())
        raise
    finally:  # after Ctrl-C too
        rehearsal = launch.rehearsal
        reports = take_reports(rehearsal.folder)
        problems = list(summary.problems(rehearsal, reports, failed=status != OK))
        step = step_time.predict_step(rehearsal.folder, timing, keep)
        fit = summary.fit(rehearsal, reports, failed=status != OK, trained=step is not None)
        is_cut_short = step is None and status != OK and (rehearsal.replicas or Stopped() in reports)
        answer = [fit.line, *([] if is_cut_short else [step_time.headline(step)])]
        figures = [*summary.figures(rehearsal, reports), *(step_time.details(step, timing) if step else ())]
        answer += summary.shard_lines(reports)
        if load := measured_load(rehearsal):
            answer.append(load.headline())
            problems += load.problems()
            figures += load.lines()
        details = [*figures, *summary.parts(rehearsal, reports)]
        if rehearsal.replicas and any(rehearsal.folder.iterdir()):
            write_planning(rehearsal, reports, passed=status == OK and not problems, step=step)
            if rehearsal.folded and checked.result and (sizes := summary.largest_sizes(reports)):
                settings = write_emulation(rehearsal, sizes)
                details.append(f"for stalls in virtual time: fthsdp emulate --config {settings}")
            answer += summary.memory_figures(reports) if fit.fits is False else ()
            if checked.result or status != OK:  # or else the check was refused or interrupted
                conclude(
                    rehearsal, reports, checked, status, problems=problems, answer=answer, details=details
                )
        else:
            for line in (*answer, *problems, *details) if reports else problems:
                click.echo(f"dry run: {one_line(line)}", err=True)
    if status and mock_error(reports):
        status = NOT_TESTED
    problems += checked.problems
    status = status or (WRONG if problems else OK)
    for file in filter(None, (json_file, rehearsal.folder / summary.FILE if keep else None)):
        file.write_bytes(
            summary.as_json(rehearsal, reports, problems, status, step, fit, checked.result, load)
        )
    return status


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
    if rehearsal.command and (rounds := verdict.result.evidence.unjudged_rounds):
        # All ranks ran on this host, which has not failed, so what their journals lack has not happened.
        problems.append(f"the check has failed: a rank has not logged its part in {rounds_text(rounds)}")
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

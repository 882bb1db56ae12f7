"""Carries a dry run out and judges it, for ``fthsdp run`` and ``fthsdp launch``."""

import contextlib
import re
import shutil
import sys
import textwrap
import time
from collections import deque
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

from emulator.dry_run import _story, memory_fit, step_time, summary
from emulator.dry_run._attempts import Attempts
from emulator.dry_run._load_bounds import measured_load
from emulator.dry_run._shared_gpus import shared_usages
from emulator.dry_run._situations import reach_of
from emulator.dry_run.faults import has_struck, missed_occasions, victims
from emulator.dry_run.for_forecast import write_planning
from emulator.dry_run.memory_fit import Fit, has_idle_optimizer, mock_error, usages_in
from emulator.dry_run.progress import OUTPUT, PROGRESS
from emulator.dry_run.report import (
    Report,
    Sizes,
    Stall,
    Stopped,
    Substitute,
    Unexamined,
    read_reports,
    report,
    take_reports,
)
from emulator.dry_run.scratch.setup import keep_written, read_notes
from emulator.dry_run.settings import DryRunSettings
from emulator.dry_run.user_tests import deliver_reports
from emulator.gpu.models import model_name
from faultinject import kind_of
from faultinject._situations import Recogniser, unmet_line
from faultinject.checker.guarantees import HELD, NOT_EXERCISED, gradient_lines, plural, untested_gradients
from faultinject.checker.lost import rounds_text
from faultinject.journals.verdict import CONVERGENCE, judge, limit_convergence
from faultinject.run_faults import SAVE_POINTS
from ftruntime.protocol.description import some
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.command_line import OK, WRONG, one_line
from ftruntime.system.files import remove_result

NOT_TESTED: Final = 3  # an exit status
REPORT: Final = "report.txt"  # in the job's folder
PREFIX: Final = "dry run: "  # of our lines, where the program prints its own too
SHOWN_LINES: Final = 20  # of the output of a job that has failed
IDLE: Final = (
    "it made an optimizer and never stepped it; if it found the checkpoint of a finished run, "
    "give it another output folder"
)
NOISE: Final = re.compile(
    r"\S+ \S+ INFO |frame #\d+: |Exception raised from |\[[WI]\d+ |\s*$"
    r"|.* replica \d+ waits for nodes: 0 of \d+ are free$"  # the launcher starts before its nodes
)


class Checked(NamedTuple):
    """What ``fthsdp check`` has found: its JSON, a line for each problem, examples of the violations, and
    what a job without any has shown about its ``gradients``, and what was left ``untested``."""

    result: dict[str, Any] | None = None
    problems: Sequence[str] = ()
    violations: Sequence[str] = ()
    gradients: Sequence[str] = ()
    untested: Sequence[str] = ()


def announce(dry_run: DryRunSettings) -> None:
    """Say which job with replicas starts. A program without replicas speaks for itself."""
    if not dry_run.replicas:
        click.echo(f"{PREFIX}starting your program on mock GPUs ({dry_run.gpus})", err=True)
        return
    faults = f", with {plural(len(dry_run.faults), 'fault')} to inject" if dry_run.faults else ""
    size = f"{plural(dry_run.replicas, 'replica')} x {plural(dry_run.ranks, 'rank')}"
    click.echo(f"Starting {size} on mock {model_name(dry_run.gpus).upper()} GPUs{faults}", err=True)


def carry_out(launch: Attempts, timing: step_time.Timing, json_file: Path | None, keep: bool) -> int:
    """Run ``launch``, print its verdict, and return the exit status. With ``keep``, its folder stays."""
    remove_result(json_file)
    remove_result(timing.trace_file)
    began_s = time.monotonic()
    status = WRONG
    checked = Checked()
    dry_run = launch.dry_run
    try:
        status = launch.run()
        if dry_run.replicas:
            checked = check_job(launch.dry_run, status)
    except KeyboardInterrupt:
        report(dry_run.folder, Stopped())
        raise
    finally:  # after Ctrl-C too
        dry_run = launch.dry_run
        notes = read_notes(dry_run.folder)
        deliver_reports(dry_run.command, dry_run.folder)
        written = keep_written(dry_run.folder) if keep else None
        reports = take_reports(dry_run.folder)
        reports += list(shared_usages(dry_run, reports))
        reports += [Substitute("uploads", f"dropped: {some([*notes.dropped])}")] if notes.dropped else []
        refusal = notes.refusal(has_failed=status != OK)
        problems = list(summary.problems(dry_run, reports, failed=status != OK))
        step = step_time.predict_step(dry_run.folder, timing, keep)
        is_disturbed = step is None and any(usage.disturbed_steps for usage in usages_in(reports))
        trained = step is not None or (is_disturbed and any(usage.steps > 1 for usage in usages_in(reports)))
        fit = memory_fit.judge(dry_run, reports, failed=status != OK, trained=trained)
        problems += [fit.problem] if fit.problem else []
        if has_idle_optimizer(reports) and not (status or refusal or problems or checked.problems):
            refusal = IDLE
        problems[:0] = [f"the script was not tested: {refusal}"] if refusal else []
        is_cut_short = step is None and status != OK and (dry_run.replicas or Stopped() in reports)
        answer = [] if is_cut_short else [step_time.headline(step, is_disturbed)]
        details = [*summary.figures(dry_run, reports), *(step_time.details(step, timing) if step else ())]
        if dry_run.replicas and (step is None or step.mostly_guessed):
            answer, details = [], [*answer, *details]
        if fit.host is not None and fit.subject != "host memory" and not (dry_run.replicas and fit.host.fits):
            answer.append(f"host memory: {fit.host.verdict}")
        answer += [*summary.shard_lines(reports), *notes.lines]
        answer += [f"The script's files are in {_short(written)}"] if written else []
        if load := measured_load(dry_run):
            problems += load.problems()
            details += [load.headline(), *load.lines()]
        outcome = "FAILED" if status or problems or checked.problems else "PASSED"
        if refusal or (status and mock_error(reports)):
            outcome = "NOT TESTED"
        elif status and Stopped() in reports and not (problems or checked.problems):
            outcome = "STOPPED"
        result = f"{outcome} {'in' if outcome == 'PASSED' else 'after'} {time.monotonic() - began_s:.0f} s"
        if dry_run.replicas and any(dry_run.folder.iterdir()):
            passed = status == OK and not (problems or checked.problems)
            write_planning(dry_run, reports, fit, step, checked.result if passed else None)
            answer += summary.memory_figures(reports) if fit.fits is False else ()
            if status != OK:
                _show_last_errors(dry_run.folder)
            if checked.result or status != OK:  # or else the check was refused or interrupted
                _conclude_job(dry_run, reports, checked, result, fit, problems, answer, details)
        elif reports or refusal:
            lines = [*problems, "; ".join([f"{fit.subject}: {fit.verdict}", *fit.doubts]), *answer, *details]
            is_clean = outcome == "PASSED" and not any(usage.sharing for usage in usages_in(reports))
            _conclude_program(dry_run, reports, result + ": no mistake was found" * is_clean, lines, keep)
        else:
            for line in problems:
                click.echo(f"{PREFIX}{one_line(line)}", err=True)
    if outcome == "NOT TESTED":
        status = NOT_TESTED
    problems += [*checked.problems, *checked.violations]
    status = status or (WRONG if problems else OK)
    for file in filter(None, (json_file, dry_run.folder / summary.FILE if keep else None)):
        file.write_bytes(summary.as_json(dry_run, reports, problems, status, step, fit, checked.result, load))
    return status


def check_job(dry_run: DryRunSettings, status: int) -> Checked:
    """Check a job that has ended well, or has stalled after its first step, and begin its ``REPORT``."""
    folder = dry_run.folder
    reports = read_reports(folder)
    has_stalled = any(isinstance(report, Stall) for report in reports)
    (folder / REPORT).unlink(missing_ok=True)
    if status != OK and not (has_stalled and (folder / PROGRESS).exists()):
        return Checked()
    if dry_run.command and not any(isinstance(each, Sizes) for each in reports):  # a launcher has no command
        raise ConfigError("the program ran no fthsdp Trainer: give it one, or leave --replicas out")
    click.echo("Checking the event logs", err=True)
    recogniser = Recogniser()
    verdict = judge(folder, recogniser.watch)
    if dry_run.folded:
        verdict.caveats.append(
            "placeholder ranks have no data loader, so only the indices of their samples were checked"
        )
    verdict.caveats.extend(_missed(dry_run))
    result = verdict.as_json() | reach_of(dry_run, recogniser)
    _name_tracked_elements(result, reports)
    with (folder / REPORT).open("w") as file, contextlib.redirect_stdout(file):
        verdict.show(result["guarantees"])
    problems = [f"the check has failed: {line}" for line in verdict.result.failures]
    if dry_run.command and (rounds := verdict.result.evidence.unjudged_rounds):
        # All ranks ran on this host, which has not failed, so what their journals lack has not happened.
        problems.append(f"the check has failed: a rank has not logged its part in {rounds_text(rounds)}")
    # A save may outlast the last step, and so may its faults.
    at_saves = (f for at, f in enumerate(dry_run.faults) if f.point in SAVE_POINTS and has_struck(folder, at))
    must_return = dry_run.targets.difference(*(victims(fault, dry_run.shape) for fault in at_saves))
    for replica in sorted(must_return.intersection(verdict.result.evidence.unreturned)):
        remedy = "if the job ended first, move the fault earlier"
        problems.append(f"replica {replica} never trained again; {remedy}")
    firsts = [found.violations[0].message for found in verdict.result.invariants.values() if found.violations]
    evidence = verdict.result.evidence
    untested = untested_gradients(evidence)
    result["caveats"] = [*result["caveats"], f"not tested: {untested}"]
    return Checked(result, problems, firsts, [] if firsts else gradient_lines(evidence), [untested])


def _missed(dry_run: DryRunSettings) -> Iterator[str]:
    for index in missed_occasions(dry_run.folder, dry_run.faults):
        fault = dry_run.faults[index]
        yield f"faults[{index}] ({kind_of(fault)}) was not injected: its target never reached {fault.point}"


def _name_tracked_elements(result: dict[str, Any], reports: Sequence[Report]) -> None:
    if names := sorted({report.tensor for report in reports if isinstance(report, Unexamined)}):
        why = (
            f"the mock cannot follow how training changes {some(names)}: raise --compute-mib, or try a "
            "smaller model; the rest of the state was recovered"
        )
        limit_convergence(result, NOT_EXERCISED, why)
    elif any(isinstance(report, Sizes) and report.is_tracked for report in reports):
        checked_on = result["guarantees"][CONVERGENCE]["checked_on"]
        limit_convergence(result, HELD, f"{checked_on}; one element stood for each large tensor")


def _show_last_errors(folder: Path) -> None:
    if (folder / OUTPUT).exists():
        with (folder / OUTPUT).open(errors="replace") as output:
            last = deque((line for line in output if not NOISE.match(line)), SHOWN_LINES)
        click.echo(f"The last warnings and errors in {_short(folder / OUTPUT)}:", err=True)
        click.echo("".join(last), err=True, nl=False)


def _conclude_job(
    dry_run: DryRunSettings,
    reports: Sequence[Report],
    checked: Checked,
    result: str,
    fit: Fit,
    problems: Sequence[str],
    answer: Sequence[str],
    details: Sequence[str],
) -> None:
    """End the story of a job with replicas: its chart, the guarantees, what was real, and the ``result``.
    The ``REPORT`` repeats that with the faults, and adds the ``details``."""
    folder = dry_run.folder
    chart = _story.chart(folder, dry_run.replicas)
    verdicts = checked.result["guarantees"] if checked.result else {}
    rows = [(name, each["verdict"], each["checked_on"]) for name, each in verdicts.items()]
    notes = [f"problem: {line}" for line in (*problems, *checked.problems, *checked.violations)]
    if fit.fits:
        rows.append(("GPU memory", "fits", "; ".join([f"needs {fit.need} per GPU", *fit.doubts])))
    elif reports:
        notes.append(f"{fit.subject}: {fit.line}")
    if fit.host is not None and fit.host.fits:
        rows.append(("host memory", "fits", fit.host.need))
    notes += [*(_missed(dry_run) if checked.result else ()), *answer]
    if reports:
        notes += [summary.ranks_line(dry_run), *checked.gradients]
        notes.append(summary.substitutes_line(dry_run, reports, more=checked.untested))
    notes = [one_line(line) for line in notes]

    file = folder / REPORT
    parts = (
        [result],
        _story.event_lines(folder) or ["No fault was injected."],
        chart,
        _table(rows, sys.maxsize),
        [*notes, *(unmet_line(checked.result.get("situations", {})) if checked.result else ())],
        ["Details:", *map(one_line, (*details, *summary.parts(dry_run, reports)))],
        ["The check of the event logs alone:", file.read_text()] if checked.result else [],
    )
    file.write_text("\n\n".join("\n".join(part) for part in parts if part).rstrip() + "\n")

    columns = max(80, shutil.get_terminal_size().columns) if sys.stdout.isatty() else sys.maxsize
    if chart:
        click.echo("\n".join(["", *chart]), err=True)
    if rows:
        click.echo("\n".join(["", *_table(rows, columns)]))
    click.echo("\n".join(["", *notes, "", f"{result}. Report: {_short(file)}"]), err=True)


def _conclude_program(
    dry_run: DryRunSettings, reports: Sequence[Report], first: str, lines: Sequence[str], keep: bool
) -> None:
    """Print the verdict on a program without replicas. With ``keep``, write the ``REPORT`` too."""
    file = dry_run.folder / REPORT
    last = summary.substitutes_line(dry_run, reports, has_report=keep)
    if keep:
        every = (first, *lines, *summary.parts(dry_run, reports))
        file.write_text("".join(f"{one_line(line)}\n" for line in every))
        first += f". Report: {_short(file)}"
    for line in (first, *lines, last):
        click.echo(f"{PREFIX}{one_line(line)}", err=True)


def _table(rows: Sequence[tuple[str, str, str]], columns: int) -> list[str]:
    """Align each name, its verdict and what that rests on."""
    width = max((len(verdict) for _, verdict, _ in rows), default=0)
    lines = []
    for name, verdict, evidence in rows:
        start = f"{name:{len(CONVERGENCE)}}  {verdict:{width}}  "
        lines += textwrap.wrap(start + evidence, columns, subsequent_indent=" " * len(start))
    return lines


def _short(path: Path) -> Path:
    return path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path

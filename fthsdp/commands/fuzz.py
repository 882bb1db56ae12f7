"""``fthsdp fuzz``: options and output."""

import json
import os
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import click
import msgspec

from emulator.fuzz.campaign import verdicts
from emulator.fuzz.failure import ALIKE, FAILURES, FILES, REPORT, smaller, write_failure
from emulator.fuzz.histories import run_campaign
from emulator.fuzz.interrupts import heeding
from emulator.fuzz.replay import replay
from emulator.fuzz.report import LIVE_SECONDS, one_line, show, write_report
from emulator.fuzz.tally import Tally
from emulator.simulator.client import SimulatorError
from emulator.virtual.pool import ENGINES, LOCAL, PoolError
from emulator.virtual.results.run_folder import check_free
from emulator.virtual.runs.progress import Display
from faultinject.fuzz import draw_case
from ftruntime.compat.torch_version import require_torch
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.sizes import MOST_PROCESSES
from ftruntime.system.command_line import INTERRUPTED, OK, WRONG, UserError
from ftruntime.system.files import read_bounded, write_atomic

MINUTES = 1.0
SHRUNK = 10  # failures that are shrunk: those of one campaign often share a bug
UNFINISHED = b"{}\n"  # marks the folder as a campaign's until the report is written
OUT_HELP = "Folder for the report and the failures; one that is there must be empty or a campaign's."
REPLAY_HELP = "Run the case of this file again, and no other."


@click.command(context_settings={"show_default": True})
@click.option("--minutes", type=float, help=f"Wall time of the search.  [default: {MINUTES:g}]")
@click.option("--schedules", type=int, help="How many to run, at most; alone: however long it takes.")
@click.option("--jobs", type=int, default=1, help="Processes that run them.")
@click.option("--engine", type=click.Choice(ENGINES), default=LOCAL, help="Where they run.")
@click.option("--seed", type=int, default=0, help="The same seed gives the same cases.")
@click.option("--out", type=click.Path(path_type=Path), default=Path("fuzz"), help=OUT_HELP)
@click.option("--replay", "again", type=click.Path(path_type=Path), help=REPLAY_HELP)
@click.option("--json", "as_json", is_flag=True, help="One JSON object on standard output, and nothing else.")
@click.option("-q", "--quiet", is_flag=True, help="No progress.")
@click.option("--simulator", is_flag=True, help="Run the whole runtime, under a virtual operating system.")
def fuzz(again: Path | None, minutes: float | None, out: Path, simulator: bool, **options: Any) -> int:
    """Run random schedules of faults over the real protocol, and check every run against the invariants.

    Each case is a small job and a few faults that it is promised to survive. When they are over the job must
    come to its last step, and no invariant may be violated. A case that fails is shrunk and written to
    OUT/failures/NUMBER, with the command that replays it.

    A campaign of 3,000 schedules or more must also have drawn every kind of fault and reached every fault
    point ("fthsdp faults list").

    With --simulator, each case is a history of several launches, with the shipped launcher, nodes, store,
    checkpoints and Trainer, and is judged by what a user would see (emulator/simulator/README.md).

    Exit status: 0 all is well; 1 a case failed, or something was never reached; 2 bad input; 130 interrupted
    with Ctrl-C (what was done until then is reported).

    \b
    Examples:
      fthsdp fuzz --minutes 10 --jobs 2
      fthsdp fuzz --simulator --minutes 10 --jobs 2
      fthsdp fuzz --schedules 500 --seed 7 --out fuzz-7
      fthsdp fuzz --replay fuzz-7/failures/000123/case.json
      RAY_ADDRESS=auto fthsdp fuzz --engine ray --jobs 64 --minutes 60
    """
    if again is not None:
        return replay(again)
    _check(minutes, options["schedules"], options["jobs"], options["seed"])
    seconds = None if options["schedules"] is not None and minutes is None else 60.0 * (minutes or MINUTES)
    try:
        if simulator:
            require_torch("--simulator")
        _prepare(out)
        run = run_campaign if simulator else _run
        return run(out, seconds=seconds, **options)
    except OSError as error:
        raise UserError(f"cannot write to {out}: {error.strerror or error}; choose another --out") from None
    except (ConfigError, PoolError, SimulatorError) as error:
        raise UserError(str(error)) from None


def _check(minutes: float | None, schedules: int | None, jobs: int, seed: int) -> None:
    if minutes is not None and not 0 < minutes < 1e6:
        raise UserError(f"--minutes {minutes:g} does not fit; write a number above 0, as 10")
    if schedules is not None and schedules < 1:
        raise UserError(f"--schedules {schedules} does not fit; write 1 or more")
    if not 1 <= jobs <= MOST_PROCESSES:
        raise UserError(f"--jobs {jobs} does not fit; write 1 to {MOST_PROCESSES}, as {os.cpu_count() or 1}")
    if not 0 <= seed < 2**64:
        raise UserError(f"--seed {seed} does not fit; write 0 to 2**64 - 1")


def _prepare(out: Path) -> None:
    """Prepare the output folder. An earlier campaign's is reused; any other that is not empty is refused."""
    check_free("--out", out, "campaign", _is_campaign)
    for path in sorted((out / FAILURES).glob("*/*")):
        if path.parent.name.isdigit() and path.name in FILES:
            path.unlink()
    out.mkdir(parents=True, exist_ok=True)
    write_atomic(out / REPORT, UNFINISHED)


def _is_campaign(out: Path) -> bool:
    try:
        content = read_bounded(out / REPORT)
        keys = msgspec.json.decode(content, type=dict[str, msgspec.Raw]).keys()
    except OSError, ValueError, msgspec.DecodeError, RecursionError:
        return False
    return content == UNFINISHED or {"seed", "schedules", "faults_by_kind"} <= keys


def _run(
    out: Path,
    seed: int,
    jobs: int,
    engine: str,
    schedules: int | None,
    seconds: float | None,
    as_json: bool,
    quiet: bool,
) -> int:
    tally, interrupted = Tally(), False
    goal = f"{schedules:,}" if schedules is not None else f"{(seconds or 0.0) / 60:g} minutes"
    with Display(quiet) as display:
        try:
            for verdict in heeding(verdicts(seed, jobs, schedules, seconds, engine)):
                tally.add(verdict)
                if display.is_due(LIVE_SECONDS):
                    display.say(one_line(tally, goal, display.wall_s))
        except KeyboardInterrupt:
            interrupted = True
        wall = display.wall_s
        commands, stopped = _keep(out, seed, tally, display)
    interrupted = interrupted or stopped
    found = write_report(out, {"seed": seed, **tally.as_json()}, wall, interrupted)
    if as_json:
        click.echo(json.dumps({**found, "out": str(out)}))
    else:
        from rich.console import Console

        sys.stderr.flush()
        show(tally, wall, Console(file=sys.stdout, highlight=False))
        click.echo(f"report: {out / REPORT}")
    if interrupted:
        click.echo(f"interrupted after {tally.schedules:,} schedules", err=True)
    missing = {"fault points not reached": tally.not_reached, "kinds not drawn": tally.not_drawn}
    for what, names in missing.items():
        if names:
            click.echo(f"{what} in {tally.schedules:,} schedules: {', '.join(names)}", err=True)
    for failure in tally.failures:
        click.echo(f"case {failure.number}: {', '.join(failure.labels)}", err=True)
        click.echo(f"  {commands[failure.number]}", err=True)
    wrong = tally.failures or tally.not_reached or tally.not_drawn
    return INTERRUPTED if interrupted else WRONG if wrong else OK


def _keep(out: Path, seed: int, tally: Tally, display: Display) -> tuple[dict[int, str], bool]:
    """Save each failing case in ``out``, shrinking the first few of each kind until Ctrl-C is pressed.

    Returns the command that replays each case, by its number, and whether the shrinking was interrupted.
    """
    commands: dict[int, str] = {}
    alike = Counter[tuple[str, ...]]()
    interrupted = False
    for failure in tally.failures:
        case, folder = draw_case(seed, failure.number), out / FAILURES / f"{failure.number:06d}"
        alike[failure.labels] += 1
        small = case
        try:
            if not interrupted and alike[failure.labels] <= ALIKE and len(commands) < SHRUNK:
                display.say(f"making case {failure.number} small: {', '.join(failure.labels)}")
                small = smaller(case, failure.labels)
            commands[failure.number] = write_failure(folder, seed, case, small)
        except KeyboardInterrupt:
            interrupted = True
            commands[failure.number] = write_failure(folder, seed, case, case)
    return commands, interrupted

"""``fthsdp conformance parity``: does every driver of the protocol decide the same?"""

from __future__ import annotations

import json
import shutil
import tempfile
from pathlib import Path

import click

import faultinject
from faultinject import Schedule, ScheduleError
from fthsdp.cli import OK, WRONG, UserError
from ftruntime.protocol.errors import ConfigError

from .deaths import check_deaths
from .decisions import LEFT_OUT, first_difference

NAMES = ("emulator", "workers", "processes")
MORE = 2  # default number of steps after the last death


@click.command()
@click.argument("schedule", type=click.Path(path_type=Path))
@click.option("--steps", type=int, help="Steps to commit.  [default: two more than the last death needs]")
@click.option(
    "--on",
    "names",
    type=click.Choice(NAMES),
    multiple=True,
    help="A driver; may be given again.  [default: all]",
)
@click.option("--keep", type=click.Path(path_type=Path), help="New folder for all that the drivers write.")
@click.option("--json", "as_json", is_flag=True, help="One JSON object on standard output, and nothing else.")
def parity(
    schedule: Path, steps: int | None, names: tuple[str, ...], keep: Path | None, as_json: bool
) -> int:
    """Run SCHEDULE on each driver of the protocol, and compare what was decided line by line.

    Drivers: the emulator in one process; the emulator in two workers, which talk over gloo; and one real
    process for each rank, on this machine's CPUs. GPUs are not among them yet.

    A schedule must not depend on timing: it names its job, each fault is a death in the backward pass of a
    step of its own, and a dead replica either stays away or is one for which the job waits.

    \b
    Exit status: 0 all decided the same; 1 a decision differs, or an invariant is violated; 2 bad input.

    \b
    Examples:
      fthsdp conformance parity examples/deaths.json
      fthsdp conformance parity --on emulator --on processes --keep parity examples/deaths.json
    """
    names = tuple(dict.fromkeys(names)) or NAMES
    if len(names) < 2:
        raise UserError(f"--on {names[0]}: one driver has nothing to be compared with; name another, too")
    if keep is not None and keep.exists():
        raise UserError(f"--keep {keep} exists; name a new folder")
    loaded, count = _read(schedule, steps)
    folder = keep or Path(tempfile.mkdtemp(prefix="parity-"))
    try:
        found, failures = _drive(loaded, count, names, folder)
    except KeyboardInterrupt:
        _forget(folder, keep)
        raise
    differs = first_difference(found)
    well = differs is None and not failures
    if well:
        _forget(folder, keep)
    _tell(found, differs, failures, folder if folder.exists() else None, as_json)
    return OK if well else WRONG


def _read(path: Path, steps: int | None) -> tuple[Schedule, int]:
    """Load and check the schedule, and return it with the number of steps to run. Raises UserError."""
    try:
        schedule = faultinject.load(path)
    except ScheduleError as error:
        raise UserError(str(error)) from None
    try:
        check_deaths(schedule)
    except ScheduleError as error:
        raise UserError(f"{path}: {error}") from None
    needed = 1 + max((fault.step or 0 for fault in schedule.faults), default=0)
    if steps is not None and steps < needed:
        raise UserError(
            f"--steps {steps}: too few, for the last death is in step {needed - 1}; give {needed}"
        )
    return schedule, steps or needed + MORE


def _drive(
    schedule: Schedule, steps: int, names: tuple[str, ...], folder: Path
) -> tuple[dict[str, list[str]], list[str]]:
    """Run ``schedule`` on the drivers ``names``. Return their decisions, and the violated invariants."""
    from .drivers import DRIVERS, DriverFailed

    found, failures = {}, []
    for name in names:
        click.echo(f"{name}: {steps} steps", err=True)
        try:
            driven = DRIVERS[name](schedule, steps, folder / name)
        except (ConfigError, DriverFailed, OSError) as error:
            raise UserError(f"{name}: {error}; what was written lies in {folder}") from None
        found[name] = driven.decisions
        failures += [f"{name}: {line}" for line in driven.failures]
    return found, failures


def _forget(folder: Path, keep: Path | None) -> None:
    """Delete the folder, unless --keep was given."""
    if keep is None:
        shutil.rmtree(folder, ignore_errors=True)


def _tell(
    found: dict[str, list[str]],
    differs: tuple[int, dict[str, str]] | None,
    failures: list[str],
    folder: Path | None,
    as_json: bool,
) -> None:
    if as_json:
        number, sides = differs or (None, {})
        document = {"same": differs is None, "differs_at": number, "sides": sides, "violated": failures}
        where = None if folder is None else str(folder)
        click.echo(json.dumps({**document, "decisions": found, "left_out": LEFT_OUT, "folder": where}))
        return
    if differs is None:
        count = len(next(iter(found.values())))
        click.echo(f"the same {count} decisions on {', '.join(found)}")
    else:
        click.echo(f"decision {differs[0]} differs")
        for name, line in differs[1].items():
            click.echo(f"  {name + ':':11} {line or 'none: it has decided no more'}")
    for line in failures:
        click.echo(f"violated on {line}")
    click.echo(f"not compared: {LEFT_OUT}")
    if folder is not None:
        click.echo(f"all that was written: {folder}")

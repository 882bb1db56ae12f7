"""``fthsdp check``: checks the event logs of a real job against the invariants."""

import json
import os
from pathlib import Path

import click
import msgspec

from emulator.dry_run import summary
from faultinject.journals.verdict import CONVERGENCE, judge, limit_convergence
from ftruntime.system.command_line import OK, WRONG, UserError
from ftruntime.system.files import read_bounded
from ftruntime.system.formats import checked_json


@click.command()
@click.argument("folder", type=click.Path(path_type=Path))
@click.option("--json", "as_json", is_flag=True, help="One JSON object on standard output, and nothing else.")
def check(folder: Path, as_json: bool) -> int:
    """Check the event logs of a finished job against the guarantees. FOLDER is that of fthsdp launch.

    Weights and gradients are compared only if the script's Trainer has audit=True. A job of more than a few
    thousand steps, or 16 starts of a replica, must have had --history from its first launch. Steps whose log
    entries were lost with a host or with the store's data are reported as not checked.

    Processes that hung or were killed, alone or with the whole job, count as faults. Record any other fault
    that you inject in FOLDER/faults.jsonl, with time.monotonic() of the launcher's machine. The clocks of
    the job's machines need not agree.

    Exit status: 0 passed; 1 an invariant was violated, an event log is incomplete, or no step was
    committed; 2 bad input.

    \b
    Examples:
      fthsdp check run
      fthsdp check --json run
    """
    verdict = judge(folder)
    result = verdict.as_json()
    if of_dry_run := _convergence_of_dry_run(folder):
        limit_convergence(result, of_dry_run.verdict, of_dry_run.checked_on)
    try:
        if as_json:
            click.echo(json.dumps(result))
        else:
            verdict.show(result["guarantees"])
    except OSError as error:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # or Python's last flush would fail too
        raise UserError(f"the verdict cannot be written: {error.strerror}") from None
    return OK if verdict.result.ok else WRONG


class _Guarantee(msgspec.Struct):
    verdict: str
    checked_on: str


class _Check(msgspec.Struct):
    guarantees: dict[str, _Guarantee] = {}


class _Summary(msgspec.Struct):
    check: _Check | None = None


def _convergence_of_dry_run(folder: Path) -> _Guarantee | None:
    """Return what a dry run in ``folder`` has said about convergence, if there was one. Raises UserError."""
    file = folder / summary.FILE
    try:
        content = checked_json(read_bounded(file), summary.FORMAT, file, UserError)
        checked = msgspec.json.decode(content, type=_Summary).check
    except FileNotFoundError:
        return None
    except (OSError, ValueError, msgspec.DecodeError) as error:
        raise UserError(f"{file} cannot be read: {error}") from None
    return checked.guarantees.get(CONVERGENCE) if checked else None

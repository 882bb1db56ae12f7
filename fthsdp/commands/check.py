"""``fthsdp check``: the checker's verdict on a job of real processes."""

from __future__ import annotations

import gc
import json
from pathlib import Path

import click
import msgspec

from conformance.checker import BadEntry, CorruptLog, Result, check
from conformance.journals.run_log import whole_log
from emulator.results.summary import invariants_table
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores import DamagedLog, StoreUnavailable

from ..cli import OK, WRONG, UserError

AUDITED = ("equality", "gradient")  # without an audit, digests are 0 and sums are empty
TIMED = ("progress", "convergence")
BY_NUMBER = (
    "exactly_once was judged by the numbers of samples; whether all processes read the same data under them "
    "was not exercised: that needs Trainer(audit=True) and samples that read the same twice"
)


@click.command("check")
@click.argument("folder", type=click.Path(path_type=Path))
@click.option("--json", "as_json", is_flag=True, help="One JSON object on standard output, and nothing else.")
def check_run(folder: Path, as_json: bool) -> int:
    """Judge the job that fthsdp launch ran in FOLDER, from what its processes wrote.

    The job must have ended. Equal states and right gradients can only be judged if the script's Trainer has
    audit=True; otherwise they are "not exercised". Processes that were killed, alone or with the whole job,
    count as faults. Note other things that you do to processes in FOLDER/faults.jsonl, with
    time.monotonic() of the launcher's machine. The clocks of the job's machines need not agree.
    A job of more than some thousand steps must have run with --history.

    Exit status: 0 all invariants held; 1 one did not, or no step was committed; 2 bad input.

    \b
    Examples:
      fthsdp check run
      fthsdp check --json run
    """
    gc.disable()  # entries are many and have no cycles: to look for some would take longer than all the rest
    click.get_current_context().call_on_close(gc.enable)
    try:
        log = whole_log(folder)
        result = check(log)
    except FileNotFoundError as error:
        raise UserError(f"{error.filename} is missing: is {folder} the --folder of a job that ran?") from None
    except (
        OSError,
        BadEntry,
        CorruptLog,
        DamagedLog,
        StoreUnavailable,
        ConfigError,
        msgspec.MsgspecError,
    ) as error:
        raise UserError(f"{folder} cannot be read: {error}") from None
    audited = any(entry[0] == "initial" and entry[7] for entry in log)
    if not audited:
        _discount(result, AUDITED)
    meta = log[0][2]
    if not meta["timed"]:
        _discount(result, TIMED)
    probed = sum(bool(entry[5]) for entry in log if entry[0] == "audit") > 1
    unprobed = not probed and result.invariants["exactly_once"].checked and meta["replicas"] > 1
    _print(result, audited, meta["caveats"] + ([BY_NUMBER] if unprobed else []), as_json)
    return OK if result.ok else WRONG


def _discount(result: Result, names: tuple[str, ...]) -> None:
    """Report these invariants as not exercised: their checks could not have failed."""
    for name in names:
        if not result.invariants[name].violated:
            result.invariants[name].checked = 0
            result.expected -= {name}
            result.failures = [line for line in result.failures if not line.startswith(f"{name}:")]


def _print(result: Result, audited: bool, caveats: list[str], as_json: bool) -> None:
    unseen = [name for name, found in result.invariants.items() if not found.checked]
    if as_json:
        verdict = {"ok": result.ok, "steps_committed": result.steps_committed, "failures": result.failures}
        verdict["caveats"] = caveats
        click.echo(json.dumps({**verdict, "not_exercised": unseen, "invariants": result.as_json()}))
        return
    from rich.console import Console

    Console().print(invariants_table(result.as_json(), result.expected))
    for line in result.failures:
        click.echo(line)
    for found in result.invariants.values():
        for violation in found.first:
            click.echo(f"  {violation}")
    for line in caveats:
        click.echo(line)
    if not audited:
        click.echo(f"{' and '.join(AUDITED)} were not exercised: they need Trainer(audit=True)")
    well = "all is well" if audited else "all is well in what was exercised"
    click.echo(f"{result.steps_committed:,} steps committed; {well if result.ok else 'NOT well'}")

"""The command line of ``fthsdp crashtest``."""

import contextlib
from pathlib import Path
from typing import Any, Final

import click

from conformance.crashtest.faults import check_kinds, read_case
from conformance.crashtest.job import PATIENCE_S, STEPS, CrashTestJob, words
from conformance.crashtest.report import Report
from conformance.crashtest.report_files import as_json, as_junit
from conformance.crashtest.servers import Servers
from conformance.crashtest.session import CASES, CrashTest, NotTested
from emulator.gpu.models import parse_gpus
from faultinject import ScheduleError
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.command_line import OK, WRONG, Amount, UserError

NOTHING_TESTED: Final = 3
REPORT_FILES: Final = {"json": as_json, "junit": as_junit}
FILE: Final = click.Path(dir_okay=False, path_type=Path)


@click.command("crashtest", context_settings={"allow_interspersed_args": False, "show_default": True})
@click.option(
    "--cases",
    type=click.IntRange(0, 100_000),
    help="Number of runs with faults: up to half are standard kill points, the rest random.  "
    f"[default: all standard kill points, and {CASES} random cases]",
)
@click.option("--seed", default=0, help="Seed of the random faults.")
@click.option("--steps", type=click.IntRange(2), default=STEPS, help="Stop a longer job after so many steps.")
@click.option(
    "--resume",
    default="",
    metavar="ARGUMENTS",
    help="Added to the command once it has a checkpoint. {file}, {folder} and {step} name the newest.",
)
@click.option(
    "--reference",
    default="",
    metavar="COMMAND",
    help="A plain script that the job must equal, such as the one that you converted.",
)
@click.option("--only", default="", metavar="KINDS", help="Inject only these kinds of faults, as a,b.")
@click.option("--without", default="", metavar="KINDS", help="Do not inject these kinds.")
@click.option(
    "--faults", metavar="JSON|FILE", multiple=True, help="Run this case instead of random ones. Repeatable."
)
@click.option(
    "--tolerance",
    type=Amount(0, 1),
    help="Relative difference of tensors that counts as rounding.  [default: from the baseline runs]",
)
@click.option(
    "--patience",
    type=Amount(1, 1e6),
    default=PATIENCE_S,
    help="Seconds without an update or a save after which the job counts as stalled.",
)
@click.option("--mock-gpu", default="", metavar="MODEL[:N]", help="Run a CUDA script on mock GPUs.")
@click.option(
    "--jobs",
    type=click.IntRange(1, 256),
    help="Parallel cases.  [default: 2 for fthsdp launch, or 1]",
)
@click.option(
    "--allow",
    metavar="NAME",
    multiple=True,
    help="Accept a known difference: a row of the report, or a part of a value's name. Repeatable.",
)
@click.option("--json", type=FILE, help="Also write the report to this file, as JSON.")
@click.option("--junit", type=FILE, help="Also write the report to this file, as JUnit XML.")
@click.argument("command", nargs=-1, metavar="-- COMMAND")
def crashtest(**options: Any) -> int:
    """Inject faults into an unchanged training job, and compare it with a run without faults.

    COMMAND is a script, torchrun, fthsdp launch, or anything else that trains with PyTorch. It runs in a
    scratch copy of this folder, twice as a baseline and then under faults. After each failure it is started
    again. Its restored state is compared, and then each step's samples, learning rates, gradients and state.

    Exit status: 0 passed; 1 failed; 2 bad input; 3 nothing was tested, or the test itself failed.

    \b
    Examples:
      fthsdp crashtest -- train.py
      fthsdp crashtest --resume=--init_from=resume -- torchrun --standalone --nproc-per-node 2 train.py
      fthsdp crashtest --reference plain.py -- fthsdp launch --replicas 2 -- converted.py
    """
    try:
        return _test(options)
    except NotTested as error:
        click.echo(str(error), err=True)
        return NOTHING_TESTED
    except (ConfigError, ScheduleError, OSError) as error:
        raise UserError(str(error)) from None


def _test(options: dict[str, Any]) -> int:
    if options["mock_gpu"]:
        parse_gpus(options["mock_gpu"])
    only, without = ([kind for kind in options[name].split(",") if kind] for name in ("only", "without"))
    check_kinds([*only, *without])
    cases = [read_case(case) for case in options["faults"]] or options["cases"]
    same = {name: options[name] for name in ("command", "resume", "steps", "tolerance", "mock_gpu", "allow")}
    job = CrashTestJob(reference=words(options["reference"]), patience_s=options["patience"], **same)
    # A bad path fails now, and no old verdict stays.
    _write_files(options, Report(), "the test has not ended")
    with (
        contextlib.closing(Servers()) as servers,
        contextlib.closing(CrashTest(job, servers, lambda line: click.echo(line, err=True))) as test,
    ):
        try:
            report = test.run(cases, options["seed"], only, without, options["jobs"] or 0)
        except KeyboardInterrupt:
            click.echo(f"\nINTERRUPTED; the cases so far:\n{test.report}" if test.report.cases else "")
            _write_files(options, test.report, "the test was interrupted")
            raise
        except (ConfigError, ScheduleError) as error:
            _write_files(options, test.report, str(error))
            raise
    click.echo(str(report))
    _write_files(options, report)
    if report.failures:
        return WRONG
    return OK if report.ok else NOTHING_TESTED


def _write_files(options: dict[str, Any], report: Report, error: str = "") -> None:
    for name, text_of in REPORT_FILES.items():
        if (file := options[name]) is not None:
            try:
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_text(text_of(report, error), encoding="utf-8")
            except OSError as failure:
                raise ConfigError(
                    f"--{name} {file}: {failure.strerror}; name a file that can be written"
                ) from None

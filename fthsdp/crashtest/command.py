"""The command line of ``fthsdp crashtest``."""

from __future__ import annotations

import contextlib
import math
from typing import Any

import click
from hypothesis.configuration import set_hypothesis_home_dir

from emulator.gpu.models import parse_gpus
from faultinject import ScheduleError
from ftruntime.native import cache_folder
from ftruntime.protocol.errors import ConfigError

from ..cli import OK, WRONG, UserError
from .faults import check_kinds, read_case
from .job import PATIENCE_S, STEPS, Job, words
from .servers import Servers
from .session import CASES, CrashTest


@click.command("crashtest", context_settings={"allow_interspersed_args": False, "show_default": True})
@click.option("--cases", type=click.IntRange(0, 100_000), default=CASES, help="Runs under drawn faults.")
@click.option("--seed", default=0, help="Seed of the drawn faults.")
@click.option("--steps", type=click.IntRange(2), default=STEPS, help="Stop a longer job after so many steps.")
@click.option(
    "--resume",
    default="",
    metavar="ARGUMENTS",
    help="Added to the command once it has a checkpoint. {file} and {folder} name the newest.",
)
@click.option(
    "--reference",
    default="",
    metavar="COMMAND",
    help="A plain script that the job must equal, such as the one that you converted.",
)
@click.option("--only", default="", metavar="KINDS", help="Draw only these kinds of faults, with commas.")
@click.option("--without", default="", metavar="KINDS", help="Do not draw these kinds.")
@click.option(
    "--faults", metavar="JSON|FILE", multiple=True, help="Run this case instead of drawn ones. Repeatable."
)
@click.option(
    "--tolerance",
    type=click.FloatRange(0, 1),
    help="Relative difference of tensors that counts as rounding.  [default: by layout and precision]",
)
@click.option(
    "--patience",
    type=click.FloatRange(1),
    default=PATIENCE_S,
    help="Seconds without a batch or an update after which the job counts as stalled.",
)
@click.option("--mock-gpu", default="", metavar="MODEL[:N]", help="Run a CUDA script on mock GPUs.")
@click.option(
    "--jobs", type=click.IntRange(1, 256), help="Cases at a time.  [default: 2 for fthsdp launch, or 1]"
)
@click.argument("command", nargs=-1, metavar="-- COMMAND")
def crashtest(**options: Any) -> int:
    """Break an unchanged training job in many ways, and check that it still trains the same.

    COMMAND is a script, torchrun, fthsdp launch, or anything else that trains with PyTorch. It runs in a
    scratch copy of this folder, twice undisturbed and then under faults. After each failure it is submitted
    again. Samples, rates, gradients, weights and optimizer state are compared at every step.

    Exit status: 0 all that was exercised held; 1 something failed, or nothing was exercised; 2 bad input.

    \b
    Examples:
      fthsdp crashtest -- train.py
      fthsdp crashtest --resume=--init_from=resume -- torchrun --standalone --nproc-per-node 2 train.py
      fthsdp crashtest --reference plain.py -- fthsdp launch --replicas 2 -- converted.py
    """
    try:
        return _test(options)
    except (ConfigError, ScheduleError, OSError) as error:
        raise UserError(str(error)) from None


def _test(options: dict[str, Any]) -> int:
    for name in ("tolerance", "patience"):
        if math.isnan(options[name] or 0):
            raise ConfigError(f"--{name} is nan: give a number")
    if options["mock_gpu"]:
        parse_gpus(options["mock_gpu"])
    only, without = ([kind for kind in options[name].split(",") if kind] for name in ("only", "without"))
    check_kinds([*only, *without])
    cases = [read_case(case) for case in options["faults"]] or options["cases"]
    job = Job(
        command=options["command"],
        resume=options["resume"],
        reference=words(options["reference"]),
        steps=options["steps"],
        tolerance=options["tolerance"],
        patience_s=options["patience"],
        mock_gpu=options["mock_gpu"],
    )
    set_hypothesis_home_dir(cache_folder() / "hypothesis")  # instead of the user's folder
    with (
        contextlib.closing(Servers()) as servers,
        contextlib.closing(CrashTest(job, servers, lambda line: click.echo(line, err=True))) as test,
    ):
        try:
            report = test.run(cases, options["seed"], only, without, options["jobs"] or 0)
        except KeyboardInterrupt:
            click.echo(f"\n{test.report}" if test.report.cases else "")
            raise
    click.echo(str(report))
    return OK if report.ok else WRONG

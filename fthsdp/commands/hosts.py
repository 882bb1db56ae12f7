"""``fthsdp launch`` and ``fthsdp node``: the runtime's commands, with an added option to use mock GPUs."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import click

from ftruntime.launch import command as real
from ftruntime.launch.job import Options
from ftruntime.native import BuildError
from ftruntime.protocol.errors import ConfigError

from ..cli import OK, WRONG, UserError

MOCK_GPU = click.Option(
    ["--mock-gpu"],
    metavar="MODEL:N",
    envvar="FTHSDP_MOCK_GPU",
    show_envvar=True,
    help="Do a dry run with N such mock GPUs on each node. The launcher and all nodes need it.",
)
SLOWDOWN = click.Option(
    ["--slowdown"],
    type=click.FloatRange(1, 1e6),
    help="With --mock-gpu: factor for the job's timeouts. By default the ranks of a node for each core.",
)
CHOICES = (
    click.Option(
        ["--faults"], type=click.Path(path_type=Path), help="With --mock-gpu: a schedule of faults."
    ),
    click.Option(["--random-faults"], type=click.IntRange(1, 10_000), help="With --mock-gpu: draw N faults."),
    click.Option(
        ["--seed"], default=0, help="With --mock-gpu: chooses the faults, and the ranks with the script."
    ),
    click.Option(
        ["--unfold"],
        type=click.IntRange(0),
        multiple=True,
        metavar="RANK",
        help="With --mock-gpu: run the script at this rank too.",
    ),
)


def _extended(command: click.Command, rehearse: Callable[..., int], *options: click.Option) -> click.Command:
    """Return a copy of ``command`` with extra ``options``. With --mock-gpu, the copy calls ``rehearse``
    instead of the command's own callback."""

    def run(mock_gpu: str | None, **given: Any) -> Any:
        if mock_gpu:
            try:
                return rehearse(mock_gpu, **given)
            except (ConfigError, BuildError, OSError) as error:
                raise UserError(str(error)) from None
        for option in options:
            if given.pop(option.name or "", None):
                raise UserError(f"{option.opts[0]} is for a dry run: give --mock-gpu too")
        assert command.callback is not None
        return command.callback(**given)

    extended = copy.copy(command)
    extended.params = [*command.params, *options]
    extended.callback = run
    return extended


def _launch_rehearsal(gpus: str, slowdown: float | None, **given: Any) -> int:
    from emulator.rehearsal import summary
    from emulator.rehearsal.hosts import Choices, set_up
    from emulator.rehearsal.report import take_reports
    from emulator.rehearsal.scheduler import keep_job
    from faultinject import ScheduleError

    from .run_verdict import check_job, conclude

    choices = Choices(*map(given.pop, Choices._fields))
    try:
        options, rehearsal = set_up(Options(**given), gpus, slowdown, choices)
    except ScheduleError as error:
        raise UserError(str(error)) from None
    click.echo(f"dry run: the job has its own store and checkpoints, in {options.folder}", err=True)
    status = keep_job(rehearsal, partial(real.run_job, options))
    checked = check_job(rehearsal, status)
    reports = take_reports(options.folder)
    problems = list(summary.problems(rehearsal, reports, failed=status != OK))
    fit = summary.fit(rehearsal, reports, failed=status != OK, trained=True)
    details = [*summary.figures(rehearsal, reports), *summary.parts(rehearsal, reports)]
    conclude(rehearsal, reports, checked, status, problems=problems, answer=[fit.line], details=details)
    return status or (WRONG if problems or checked.problems else OK)


def _node_rehearsal(
    gpus: str, launcher: str, job: str, interface: str, command: tuple[str, ...], **site: str
) -> int:
    from emulator.gpu.models import parse_gpus
    from emulator.rehearsal.hosts import check_memory
    from ftruntime.launch.ranks.local_ranks import check_script

    at, token = real.launcher_and_token(launcher)
    check_script(command)
    check_memory(parse_gpus(gpus)[1])
    from emulator.rehearsal.mock_node import run_mock_node  # imports torch

    return run_mock_node(gpus, command, partial(real.run_node, at, token, job, interface, command, **site))


launch = _extended(real.launch, _launch_rehearsal, MOCK_GPU, SLOWDOWN, *CHOICES)
node = _extended(real.node, _node_rehearsal, MOCK_GPU)

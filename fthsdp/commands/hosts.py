"""``fthsdp launch`` and ``fthsdp node``: the runtime's commands, with an added option to use mock GPUs."""

import copy
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import click

from ftruntime.compat.torch_version import require_torch
from ftruntime.launch import command as real
from ftruntime.launch.job import Options
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.command_line import Amount, UserError, as_user_errors
from ftruntime.system.native import BuildError

from ..cli import to_write

MOCK_GPU = click.Option(
    ["--mock-gpu"],
    metavar="MODEL:N",
    envvar="FTHSDP_MOCK_GPU",
    show_envvar=True,
    help="Do a dry run with N such mock GPUs on each node. The launcher and all nodes need it.",
)
PATH = click.Path(path_type=Path)


def _option(names: str, text: str, **how: Any) -> click.Option:
    return click.Option(names.split(), help=f"With --mock-gpu: {text}", **how)


OF_LAUNCH = (
    _option(
        "--slowdown",
        "factor for the job's timeouts. By default the ranks of a node for each core.",
        type=Amount(1, 1e6),
    ),
    _option("--faults", "a schedule of faults.", type=PATH),
    _option("--random-faults", "inject N random faults.", type=click.IntRange(1, 10_000)),
    _option("--seed", "chooses the faults, and the ranks with the script.", default=0),
    _option(
        "--unfold",
        "also run your script on this rank.",
        type=click.IntRange(0),
        multiple=True,
        metavar="RANK",
    ),
    _option("--compute-mib", "skip the computation of larger tensors.", type=Amount(0, 1e6, min_open=True)),
    _option(
        "--json json_file",
        "write the summary there too, as JSON.",
        type=PATH,
        metavar="FILE",
        callback=to_write,
    ),
)


def _extended(command: click.Command, run_dry: Callable[..., int], *options: click.Option) -> click.Command:
    """Return a copy of ``command`` with extra ``options``. With --mock-gpu, the copy calls ``run_dry``
    instead of the command's own callback."""

    def run(mock_gpu: str | None, **given: Any) -> Any:
        if mock_gpu:
            with as_user_errors(ConfigError, BuildError, OSError):
                require_torch("--mock-gpu")
                return run_dry(mock_gpu, **given)
        for option in options:
            if given.pop(option.name or "", None):
                raise UserError(f"{option.opts[0]} is for a dry run: give --mock-gpu too")
        assert command.callback is not None
        return command.callback(**given)

    extended = copy.copy(command)
    extended.params = [*command.params, *options]
    extended.callback = run
    return extended


def _launch_dry_run(gpus: str, slowdown: float | None, json_file: Path | None, **given: Any) -> int:
    from emulator.dry_run.hosts import Choices, LaunchOnHosts
    from emulator.dry_run.step_time import Timing
    from emulator.dry_run.verdict import announce, carry_out
    from emulator.gpu.models import model_name, parse_gpus
    from emulator.gpu.timing.costs import costs_of
    from faultinject import ScheduleError

    choices = Choices(*map(given.pop, Choices._fields))
    with as_user_errors(ScheduleError):
        launch = LaunchOnHosts(Options(**given), gpus, slowdown, choices)
    click.echo(f"dry run: the job has its own store and checkpoints, in {launch.dry_run.folder}", err=True)
    announce(launch.dry_run)
    timing = Timing(costs_of(model_name(gpus)), parse_gpus(gpus)[0].peak_flops, None, None)
    return carry_out(launch, timing, json_file, keep=True)


def _node_dry_run(
    gpus: str, launcher: str, job: str, interface: str, command: tuple[str, ...], **site: str
) -> int:
    from emulator.dry_run.hosts import check_memory
    from emulator.gpu.models import parse_gpus
    from ftruntime.launch.ranks.local_ranks import check_script

    at, token = real.launcher_and_token(launcher)
    check_script(command)
    check_memory(parse_gpus(gpus)[1])
    from emulator.dry_run.mock_node import run_mock_node  # imports torch

    return run_mock_node(gpus, command, partial(real.run_node, at, token, job, interface, command, **site))


launch = _extended(real.launch, _launch_dry_run, MOCK_GPU, *OF_LAUNCH)
node = _extended(real.node, _node_dry_run, MOCK_GPU)

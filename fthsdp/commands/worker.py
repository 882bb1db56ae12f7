"""One worker of a job that several machines run, started by torchrun:

    torchrun --nnodes 2 --nproc-per-node 1 --rdzv-backend c10d --rdzv-endpoint HOST:29500 \\
        -m emulator.worker job.toml

torchrun assigns each worker its rank. Worker 0 has the hub of the job, gathers the logs and reports, as
``fthsdp emulate`` does; every machine needs the same release and the same file of settings.
"""

import os
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import click

from emulator.virtual.config.settings import RunSettings
from emulator.virtual.config.settings_file import make_settings
from emulator.virtual.workers.crew import work
from faultinject import ScheduleError
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.command_line import BAD_INPUT, INTERRUPTED, OK, as_user_errors, one_line

from .emulate import RUN_DIR_HELP, run_and_report

if TYPE_CHECKING:
    from emulator.virtual.workers.wire import Meeting

NEEDED = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")


@click.command()
@click.argument("config", type=click.Path(path_type=Path))
@click.option("--run-dir", type=click.Path(path_type=Path), help=RUN_DIR_HELP)
@click.option("--json", "as_json", is_flag=True, help="One JSON object on standard output, and nothing else.")
@click.option("-q", "--quiet", is_flag=True, help="No progress.")
def worker(config: Path, run_dir: Path | None, as_json: bool, quiet: bool) -> int:
    """Run one worker of the job in CONFIG (TOML or JSON: as for "fthsdp emulate --config").

    torchrun starts it and assigns its rank. Worker 0 writes the run directory and reports; what it
    exits with is as of "fthsdp emulate". The trace is that of one process.

    \b
    Example, two machines, on each of them:
      torchrun --nnodes 2 --nproc-per-node 2 --rdzv-backend c10d --rdzv-endpoint HOST:29500 \\
          -m emulator.worker job.toml --run-dir runs/two
    """
    with as_user_errors(ConfigError, ScheduleError):
        settings, meeting = _settings(config)
        if meeting.rank == 0:
            return run_and_report(settings, run_dir, as_json, quiet, meeting=meeting)
        with tempfile.TemporaryDirectory(prefix="fthsdp-worker-") as scratch:
            work(settings, None, meeting, Path(scratch) / f"events.{meeting.rank}.log", elsewhere=True)
        return OK


def _settings(config: Path) -> tuple[RunSettings, Meeting]:
    """Read the job's settings from ``config``, and this worker's place from torchrun. Raises ConfigError."""
    from emulator.virtual.workers.wire import Meeting

    missing = [name for name in NEEDED if not os.environ.get(name, "")]
    if missing:
        raise ConfigError(
            f"{missing[0]} is not set: start workers with torchrun -m emulator.worker CONFIG, "
            "or on one machine with fthsdp emulate --workers N"
        )
    rank, workers, port = (_number(name) for name in ("RANK", "WORLD_SIZE", "MASTER_PORT"))
    settings = make_settings({"workers": workers}, config)
    return settings, Meeting(os.environ["MASTER_ADDR"], port, rank, workers, settings.worker_timeout)


def _number(name: str) -> int:
    try:
        return int(os.environ[name])
    except ValueError:
        raise ConfigError(
            f"{name} is {os.environ[name]!r}: it must be a number, as torchrun sets it"
        ) from None


def main() -> None:
    """Run a worker. Errors take one line, and the exit status is as for all commands."""
    try:
        sys.exit(worker.main(standalone_mode=False))
    except click.ClickException as error:
        click.echo(f"emulator.worker: {one_line(error.format_message())}", err=True)
        sys.exit(BAD_INPUT)
    except KeyboardInterrupt, click.Abort:
        click.echo("interrupted", err=True)
        sys.exit(INTERRUPTED)


if __name__ == "__main__":
    main()

"""The command line: ``fthsdp COMMAND``. A command is imported when it is called, so that help is quick.

Exit status, for all commands: 0 all is well; 1 the run was carried out and something is wrong; 2 bad input,
reported in one line on standard error; 130 interrupted, by Ctrl-C or by SIGTERM, which batch systems send
first.
"""

import contextlib
import errno
import importlib.util
import os
import signal
import sys
import threading
from collections.abc import Sequence
from importlib.machinery import PathFinder
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn

import click

from ftruntime.compiled import ROOT, NoCore
from ftruntime.compiled.cache import cached_core
from ftruntime.system.command_line import BAD_INPUT, INTERRUPTED, OK, SHADOWED, UserError, one_line

USE_COMPILED_CORE = ("emulate", "replay", "validate", "sweep")  # others patch or copy the classes of the core


# Each command is the function of its name in the module of its name, in ``fthsdp/commands``.
GROUPS: dict[str, dict[str, str]] = {
    "Train through failures": {
        "launch": "Run a training job, and restart the replicas that fail.",
        "node": "Add this host to a launched job, to run ranks or as a spare.",
    },
    "Test your script, without GPUs": {
        "run": "Dry-run your script at full scale on mock GPUs.",
        "crashtest": "Inject faults, and compare each step with a run without any.",
    },
    "Plan a large job": {
        "validate": "Forecast goodput from a YAML description; runs no script.",
        "sweep": "Run validate for several settings, and find the best.",
    },
    "Operate a job": {
        "status": "Show a job's step, replicas and failures.",
        "tell": "Tell a job to save, stop, roll back or restart a replica.",
        "checkpoints": "List and verify checkpoints.",
        "check": "Check a finished job's event logs against the guarantees.",
        "doctor": "Check the GPUs and the network of one or two hosts.",
    },
    "Study the protocol": {
        "emulate": "Simulate the protocol in virtual time, without your script.",
        "replay": "Repeat an emulation, and check that its events are the same.",
        "faults": "List the faults that can be injected, or generate random ones.",
    },
    "Test fthsdp itself": {
        "fuzz": "Fuzz the protocol with random faults.",
        "conformance": "Compare reports of pytest --pyargs conformance.",
    },
}
COMMANDS = {name: line for group in GROUPS.values() for name, line in group.items()}


def to_write(context: click.Context, option: click.Parameter, path: Path | None) -> Path | None:
    """Option callback that refuses an unwritable output file before the work starts. Raises UserError."""
    if path is None:
        return None
    named = f"{option.opts[0]} {path}"
    if path.is_dir():
        raise UserError(f"{named} is a folder; name a file")
    if not path.parent.is_dir():
        raise UserError(f"{named}: there is no folder {path.parent}; make it, or name another file")
    if not os.access(path if path.exists() else path.parent, os.W_OK):
        raise UserError(f"{named} cannot be written; name another file")
    return path


class Commands(click.Group):
    """A group that loads its commands from ``COMMANDS``, and prints each error as one line."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, name: str) -> click.Command | None:
        if name not in COMMANDS:
            return None
        module = "hosts" if name in ("launch", "node") else name  # these two share their options
        command: click.Command = getattr(importlib.import_module(f"fthsdp.commands.{module}"), name)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args and args[0] not in COMMANDS:
            raise UserError(f"no command {args[0]!r}; there are: {', '.join(COMMANDS)}")
        if args and args[0] in USE_COMPILED_CORE:
            ctx.with_resource(cached_core())  # before the command imports the core
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, COMMANDS))
        for title, group in GROUPS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), line) for name, line in group.items()])

    def main(
        self,
        args: Sequence[str] | None = None,
        prog_name: str | None = None,
        complete_var: str | None = None,
        standalone_mode: bool = True,
        **extra: Any,
    ) -> NoReturn:
        """Run the command line as click does, but print an error as one line. Always raises SystemExit."""
        if threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, _as_ctrl_c)
        _import_shadowed()
        try:
            result = super().main(args, prog_name or "fthsdp", complete_var, standalone_mode=False, **extra)
            sys.stdout.flush()  # at the interpreter's exit, a full disk would give a traceback
            sys.exit(result if isinstance(result, int) else OK)
        except click.exceptions.NoArgsIsHelpError as error:
            click.echo(error.format_message(), err=True)
            sys.exit(BAD_INPUT)
        except click.ClickException as error:
            context = getattr(error, "ctx", None)
            command = context.command_path if context else "fthsdp"
            click.echo(f"{command}: {one_line(error.format_message())}", err=True)
            sys.exit(BAD_INPUT)
        except NoCore as error:
            click.echo(f"fthsdp: {error}", err=True)
            sys.exit(BAD_INPUT)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            _end_on_full_disk(error)
        except KeyboardInterrupt, click.Abort:
            click.echo("interrupted", err=True)
            sys.exit(INTERRUPTED)


def _end_on_full_disk(error: OSError) -> NoReturn:
    """Report that the disk is full, and exit. The message names the file if ``error`` does, which is not the
    case for a write to a file that is already open."""
    target = error.filename or "its output"
    with contextlib.suppress(OSError):
        click.echo(f"fthsdp: cannot write {target}: {error.strerror}; make room, and run it again", err=True)
    try:
        sys.stdout.flush()
    except OSError:  # what stays in the buffer would fail again at the exit
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    sys.exit(BAD_INPUT)


def _import_shadowed() -> None:
    """Import each fthsdp package that a same-named module in the working directory or PYTHONPATH hides."""
    for name in SHADOWED:
        ours = PathFinder.find_spec(name, [str(ROOT)])
        found = None if name in sys.modules else importlib.util.find_spec(name)
        if ours and ours.loader and found and found.origin != ours.origin:
            sys.modules[name] = importlib.util.module_from_spec(ours)
            ours.loader.exec_module(sys.modules[name])


def _as_ctrl_c(number: int, frame: FrameType | None) -> None:
    handler = signal.getsignal(signal.SIGINT)
    if not callable(handler):  # started in the background by a shell: there is no Ctrl-C
        raise KeyboardInterrupt
    handler(signal.SIGINT, frame)


def _version(context: click.Context, option: click.Parameter, wanted: bool) -> None:
    if wanted:
        from importlib.metadata import PackageNotFoundError, version

        try:
            click.echo(f"fthsdp {version('fthsdp')}")
        except PackageNotFoundError:
            click.echo("fthsdp unknown: not installed")
        context.exit()


@click.command(
    "fthsdp", cls=Commands, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100}
)
@click.option(
    "--version", is_flag=True, is_eager=True, callback=_version, expose_value=False, help="Print the version."
)
def main() -> None:
    """Train PyTorch models while machines fail, and test that without GPUs.

    \b
    Examples:
      fthsdp launch --replicas 3 -- train.py    train through failures
      fthsdp crashtest -- train.py              test a script under random faults
      fthsdp run --mock-gpu h100:8 --replicas 2 --ranks 1024 -- train.py
                                                dry-run a script at full scale
      pytest --pyargs conformance               test a store, all-reduce or host
      fthsdp validate job.yaml                  forecast goodput
      fthsdp COMMAND --help                     the options of a command
    """

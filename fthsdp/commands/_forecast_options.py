"""What the commands that emulate jobs have in common on the command line."""

import os
import shlex
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from io import StringIO
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import click
import msgspec
from rich.console import Console

from emulator.forecast.job import PlannedJob
from emulator.forecast.job_file import check_job, read_job
from emulator.virtual.pool import ENGINES, LOCAL, PoolError
from emulator.virtual.results.run_folder import check_free, is_run
from faultinject import ScheduleError
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.sizes import MOST_PROCESSES
from ftruntime.system.command_line import UserError
from ftruntime.system.files import read_bounded, write_atomic

PAGE_MARK = b'<script type="application/json" id="figures">'
# What these commands write, and how to tell it from something else of that name.
OWN: dict[str, Callable[[Path], bool]] = {
    "seeds": lambda path: _is_empty(path) or any(path.glob("[0-9a-f]" * 20 + ".json*")),
    "seed-0": lambda path: _is_empty(path) or is_run(path),
    "report.html": lambda path: _contains(path, PAGE_MARK),
    "sweep.html": lambda path: _contains(path, PAGE_MARK),
    "summary.json": lambda path: _contains(path, b'"schema":', b'"go":', b'"capacity":'),
    "sweep.json": lambda path: _contains(path, b'"schema":', b'"axes":', b'"points":'),
}
HELP = {
    "from": "The folder of a dry run or of a real run, for figures that the job file lacks. Repeatable.",
    "set": "A key of the job file and its value, as model.step=20s. It wins over the file. Repeatable.",
    "seeds": "Number of emulated runs.  [default: the job file's run.seeds]",
    "hours": "Virtual hours of each run.  [default: the job file's run.hours]",
    "jobs": "Processes.  [default: one per CPU]",
    "engine": "Where runs happen.",
    "out": "Folder for the report and the runs. Earlier runs of the same job are reused.",
    "json": "One JSON object on standard output, and nothing else.",
    "quiet": "No progress.",
}


def run_options[F: Callable[..., Any]](out: str) -> Callable[[F], F]:
    """Return a decorator that adds the fields of ``Request`` to a command. ``out`` is --out's default."""
    path, engines = click.Path(path_type=Path), click.Choice(ENGINES)
    every = (
        click.argument("job_file", type=path),
        click.option("--from", "folders", type=path, multiple=True, metavar="FOLDER", help=HELP["from"]),
        click.option("--set", "settings", multiple=True, metavar="KEY=VALUE", help=HELP["set"]),
        click.option("--seeds", type=int, help=HELP["seeds"]),
        click.option("--hours", type=float, help=HELP["hours"]),
        click.option("--jobs", type=int, default=os.cpu_count() or 1, help=HELP["jobs"]),
        click.option("--engine", type=engines, default=LOCAL, show_default=True, help=HELP["engine"]),
        click.option("--out", type=path, default=Path(out), show_default=True, help=HELP["out"]),
        click.option("--json", "as_json", is_flag=True, help=HELP["json"]),
        click.option("-q", "--quiet", is_flag=True, help=HELP["quiet"]),
    )

    def decorate(function: F) -> F:
        for option in reversed(every):
            function = option(function)
        return function

    return decorate


class Request(NamedTuple):
    """Holds the arguments that ``run_options`` adds."""

    job_file: Path
    folders: tuple[Path, ...]
    settings: tuple[str, ...]
    seeds: int | None
    hours: float | None
    jobs: int
    engine: str
    out: Path
    as_json: bool
    quiet: bool

    def job(self) -> PlannedJob:
        """Read the job, and apply --seeds and --hours. Raises ConfigError and UserError."""
        job = read_job(self.job_file, self.folders, self.settings)
        seeds, hours, cpus = self.seeds, self.hours, os.cpu_count() or 1
        if not 1 <= self.jobs <= MOST_PROCESSES:
            raise UserError(f"--jobs {self.jobs} does not fit; write 1 to {MOST_PROCESSES}, as {cpus}")
        if seeds is not None and seeds < 1:
            raise UserError(f"--seeds {seeds} does not fit; write 1 or more")
        if hours is not None and not 0 < hours < 24 * 366:
            raise UserError(f"--hours {hours:g} does not fit; write a number above 0, as 12")
        run = msgspec.structs.replace(job.run, seeds=seeds or job.run.seeds, hours=hours or job.run.hours)
        job = msgspec.structs.replace(job, run=run)
        try:
            check_job(job)
        except ConfigError as error:
            raise UserError(f"with --seeds and --hours{error}") from None
        return job

    def command(self, name: str) -> str:
        """Return the command that builds the same job again."""
        options = [*(("--from", path) for path in self.folders), *(("--set", text) for text in self.settings)]
        return shlex.join(map(str, ["fthsdp", name, self.job_file, *chain.from_iterable(options)]))

    def write(self, answer: Any, summary: str, page: str, report: str) -> None:
        """Write ``answer`` as JSON to the file ``summary``, and ``page`` to ``report``. Raises OSError."""
        self.out.mkdir(parents=True, exist_ok=True)
        write_atomic(self.out / summary, msgspec.json.format(msgspec.json.encode(answer), indent=1) + b"\n")
        write_atomic(self.out / report, page.encode())


def tell(answer: Any, as_json: bool, show: Callable[[Any, Console], None], report: Path) -> None:
    """Print ``answer`` as JSON, or else render it with ``show`` and add the path of the ``report``."""
    if as_json:
        say(msgspec.json.encode(answer).decode(), report)
        return
    sys.stderr.flush()
    text, seen = StringIO(), Console(file=sys.stdout)
    # Render into a buffer: rich would exit on a closed pipe.
    show(answer, Console(file=text, highlight=False, force_terminal=seen.is_terminal, width=seen.width))
    say(f"{text.getvalue()}report: {report}", report)


def say(text: str, report: Path) -> None:
    """Print ``text``. A closed pipe, as with ``| head``, is ignored and does not change the exit status.

    Any other write error, such as a full disk, raises a UserError that refers the user to ``report``.
    """
    encoding = sys.stdout.encoding or "utf-8"  # A log's causes may have letters that the terminal lacks.
    try:
        click.echo(text.encode(encoding, "backslashreplace").decode(encoding))
        sys.stdout.flush()
    except OSError as error:
        # What is still in the buffer would fail again at the end of the program.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        if not isinstance(error, BrokenPipeError):
            why = f"cannot write to standard output: {error.strerror}"
            raise UserError(f"{why}; the answer is in {report}") from None


@contextmanager
def folder(out: Path) -> Iterator[None]:
    """A context for writing to ``out``, which turns errors that the user can fix into UserError.

    A folder with unrelated content is refused.
    """
    try:
        _check_reusable(out)
        yield
    except (ConfigError, ScheduleError, PoolError) as error:
        raise UserError(str(error)) from None
    except OSError as error:
        raise UserError(f"cannot write to {out}: {error.strerror or error}; choose another --out") from None
    except click.ClickException:
        raise
    except Exception as error:  # Python would exit with status 1, which a script takes for NO-GO.
        traceback.print_exc()
        raise UserError(f"there is no verdict, because of {error!r}; please report this") from None


def _check_reusable(out: Path) -> None:
    there = {path.name for path in out.iterdir()} if out.is_dir() else set()
    check_free("--out", out, "report", lambda _: there & OWN.keys())
    for name in sorted(there & OWN.keys()):
        if not OWN[name](out / name):
            raise UserError(f"--out {out} holds an unrelated {name}; name a new or empty folder")


def _is_empty(path: Path) -> bool:
    return path.is_dir() and not any(path.iterdir())


def _contains(path: Path, *marks: bytes) -> bool:
    try:
        content = read_bounded(path) if path.is_file() else b""
    except OSError:
        return False
    return all(mark in content for mark in marks)

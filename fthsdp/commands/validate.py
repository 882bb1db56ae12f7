"""``fthsdp validate``: options and output."""

from pathlib import Path

import click
import msgspec

from emulator.forecast.answer import Answer, refused
from emulator.forecast.capacity import capacity
from emulator.forecast.gpu_loss import estimate
from emulator.forecast.job import PlannedJob
from emulator.forecast.job_file import read_job
from emulator.forecast.record import reading
from emulator.forecast.report import check_libraries, page, run_to_draw
from emulator.forecast.seed import SeedResult, stalled_share
from emulator.forecast.terminal import ProgressBar, not_tested, show
from emulator.forecast.validate import emulated, tasks_of
from emulator.virtual.pool import LOCAL
from ftruntime.system.command_line import OK, WRONG

from ._forecast_options import command_line, folder, run_options, say, tell, with_runs, write_answer

SUMMARY, REPORT = "summary.json", "report.html"


@click.command()
@click.argument("job_file", type=click.Path(path_type=Path))
@run_options("validation")
def validate(
    job_file: Path,
    folders: tuple[Path, ...],
    settings: tuple[str, ...],
    seeds: int | None,
    hours: float | None,
    jobs: int,
    engine: str,
    out: Path,
    as_json: bool,
    quiet: bool,
) -> int:
    """Forecast a job's goodput under failures, and say GO or NO-GO. It runs no script.

    JOB_FILE is a YAML file, or the folder of a dry run (fthsdp run) or of a real run (fthsdp launch).

    It first calculates whether memory, network, storage and timeouts suffice. If not, it names the nearest
    setting that works. Then it emulates the real protocol under the job's rate of failures, for hours of
    virtual time and once for each seed. Each kind of failure also gets a short run of its own.
    Every run is checked against the invariants.

    In OUT: report.html, which works offline; summary.json, the same figures; and seed-0, the run
    directory of the first seed ("fthsdp replay OUT/seed-0").

    Exit status: 0 go; 1 no-go; 2 bad input; 130 interrupted with Ctrl-C (the same command resumes).

    \b
    Examples:
      fthsdp validate examples/jobs/paper-98k.yaml
      fthsdp validate my-job.yaml --from runs/dry
      fthsdp validate runs/mine --set cluster.gpus=4096 --set failures.trace=sacct.txt
      fthsdp validate my-job.yaml --seeds 20 --hours 24 --out my-job
      RAY_ADDRESS=auto fthsdp validate my-job.yaml --engine ray --jobs 64
    """
    with folder(out):
        job = with_runs(read_job(job_file, folders, settings), seeds, hours, jobs)
        if lines := reading(job):
            click.echo("\n".join(lines), err=True) if as_json else say("\n".join(lines), out / REPORT)
        check_libraries()
        found, runs = _answer(job, out, jobs, engine, quiet)
        _write(found, runs, out, command_line("validate", job_file, folders, settings))
    tell(found, as_json, show, out / REPORT)
    if not as_json:
        say(not_tested(found), out / REPORT)
    return OK if found.go else WRONG


def _answer(
    job: PlannedJob, out: Path, jobs: int, engine: str, quiet: bool
) -> tuple[Answer, list[SeedResult]]:
    checks = capacity(job)
    if not all(check.ok for check in checks):
        return refused(job, checks), []
    tasks = tasks_of(job, out if engine == LOCAL else None)
    with ProgressBar(sum(task.steps for task in tasks), quiet) as bar:
        found, runs = emulated(job, checks, tasks, out, jobs, engine, bar.update)
    return msgspec.structs.replace(found, gpu_loss=estimate(job, stalled_share(found.lost))), runs


def _write(found: Answer, runs: list[SeedResult], out: Path, command: str) -> None:
    """Write the summary and the report. Raises OSError."""
    run = found.job.run
    command += f" --seeds {run.seeds} --hours {run.hours:g}" if runs else ""
    history, which_run = run_to_draw(runs, run.seeds)
    write_answer(out, found, SUMMARY, page(found, history, command, which_run), REPORT)

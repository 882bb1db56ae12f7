"""``fthsdp validate``: options and output."""

from typing import Any

import click
import msgspec

from emulator.forecast.answer import Answer, refused
from emulator.forecast.capacity import capacity
from emulator.forecast.gpu_loss import estimate
from emulator.forecast.job import PlannedJob
from emulator.forecast.record import reading
from emulator.forecast.report import check_libraries, page, run_to_draw
from emulator.forecast.runs import ResultCache, carry_out
from emulator.forecast.seed import SeedResult, stalled_share
from emulator.forecast.terminal import ProgressBar, not_tested, show
from emulator.forecast.validate import SEEDS, answer_of, tasks_of
from emulator.virtual.pool import LOCAL
from ftruntime.system.command_line import OK, WRONG

from ._forecast_options import Request, folder, run_options, say, tell

SUMMARY, REPORT = "summary.json", "report.html"


@click.command()
@run_options("validation")
def validate(**options: Any) -> int:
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
    asked = Request(**options)
    report = asked.out / REPORT
    with folder(asked.out):
        job = asked.job()
        if lines := reading(job):
            click.echo("\n".join(lines), err=True) if asked.as_json else say("\n".join(lines), report)
        check_libraries()
        found, runs = _answer(job, asked)
        command = asked.command("validate")
        command += f" --seeds {job.run.seeds} --hours {job.run.hours:g}" if runs else ""
        history, which_run = run_to_draw(runs, job.run.seeds)
        asked.write(found, SUMMARY, page(found, history, command, which_run), REPORT)
    tell(found, asked.as_json, show, report)
    if not asked.as_json:
        say(not_tested(found), report)
    return OK if found.go else WRONG


def _answer(job: PlannedJob, asked: Request) -> tuple[Answer, list[SeedResult]]:
    """Return the answer and the runs: first those of the seeds, and last the stress test."""
    checks = capacity(job)
    if not all(check.ok for check in checks):
        return refused(job, checks), []
    tasks = tasks_of(job, asked.out if asked.engine == LOCAL else None)
    with ProgressBar(sum(task.steps for task in tasks), asked.quiet) as bar:
        results = carry_out(tasks, ResultCache(asked.out / SEEDS), asked.jobs, asked.engine, bar.update)
    found = answer_of(job, checks, results)
    gpu_loss = estimate(job, stalled_share(found.lost))
    return msgspec.structs.replace(found, gpu_loss=gpu_loss), [*results[1:], results[0]]

"""``fthsdp sweep``: options and output."""

import shlex
from typing import Any

import click

from emulator.forecast.report import check_libraries
from emulator.forecast.runs import ResultCache, carry_out
from emulator.forecast.sweep import Plan, axis
from emulator.forecast.sweep_report import page, show
from emulator.forecast.terminal import ProgressBar
from emulator.forecast.validate import SEEDS
from ftruntime.system.command_line import OK, WRONG, UserError

from ._forecast_options import Request, folder, run_options, tell

SUMMARY, REPORT = "sweep.json", "sweep.html"
VARY_HELP = "A setting and its values, as replicas=4,8,12. May be given again: all combinations are run."


@click.command()
@click.option("--vary", multiple=True, help=VARY_HELP)
@run_options("sweep")
def sweep(vary: tuple[str, ...], **options: Any) -> int:
    """Forecast a job's goodput for several settings, and find the best.

    Settings outside plan, shrink and run can be varied; the section is optional. What does not fit is
    reported at once, and everything else is emulated as by "fthsdp validate".

    In OUT: sweep.html, with the curves, and sweep.json, the same figures.

    Exit status: 0 some combination is a GO; 1 none is; 2 bad input;
    130 interrupted with Ctrl-C (the next call resumes).

    \b
    Examples:
      fthsdp sweep examples/jobs/paper-98k.yaml --vary replicas=4,8,12,16,24 --seeds 5
      fthsdp sweep my-job.yaml --vary replicas=4,8 --vary mtbf=9,18,36 --seeds 3 --hours 2
      RAY_ADDRESS=auto fthsdp sweep my-job.yaml --vary restart_seconds=200,400,600 --engine ray --jobs 64
    """
    if not vary:
        raise UserError("nothing to vary; write a setting and its values, as --vary replicas=4,8,12")
    asked = Request(**options)
    with folder(asked.out):
        job = asked.job()
        check_libraries()
        plan = Plan(job, [axis(job, text) for text in vary])
        with ProgressBar(sum(task.steps for task in plan.tasks), asked.quiet) as bar:
            kept = ResultCache(asked.out / SEEDS)
            swept = plan.swept(carry_out(plan.tasks, kept, asked.jobs, asked.engine, bar.update))
        varied = shlex.join(word for text in vary for word in ("--vary", text))
        runs = f"--seeds {job.run.seeds} --hours {job.run.hours:g}"
        asked.write(swept, SUMMARY, page(swept, f"{asked.command('sweep')} {varied} {runs}"), REPORT)
    tell(swept, asked.as_json, show, asked.out / REPORT)
    return OK if swept.go else WRONG

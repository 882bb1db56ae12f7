"""The command line of the campaign: ``python -m tests.jobs.campaign --help``."""

import contextlib
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import click
import msgspec

from conformance.crashtest.faults import Case, read_case
from conformance.crashtest.report import Report
from conformance.crashtest.scheduler import Stopped
from conformance.crashtest.servers import Servers
from conformance.whole_jobs.recipe import Recipe
from faultinject import ScheduleError

from .cluster import available_clusters
from .draw import draw_recipes
from .trial import DrawnTrial


class Campaign:
    """Runs trials until they are done or ``seconds`` have passed, and adds up their reports."""

    def __init__(self, cases: int | Case, seed: int, seconds: float, shrinks: bool, only: list[str]) -> None:
        self._only = only
        self._cases = cases
        self._seed = seed
        self._end_s = time.monotonic() + seconds
        self._shrinks = shrinks
        self._running: set[DrawnTrial] = set()
        self._lock = threading.Lock()
        self.total = Report()
        self.kinds: Counter[str] = Counter()
        self.jobs: Counter[bool] = Counter()  # by whether they passed

    def run(self, drawn: list[Recipe], at_a_time: int, first: int) -> None:
        """Print each trial's result as it comes, so that an interruption loses none."""
        with (
            tempfile.TemporaryDirectory() as parent,
            contextlib.closing(Servers()) as servers,
            ThreadPoolExecutor(at_a_time) as threads,
        ):
            trials = [
                threads.submit(self._try, *each, parent, servers) for each in list(enumerate(drawn))[first:]
            ]
            try:
                left_s = min(self._end_s - time.monotonic(), threading.TIMEOUT_MAX)
                done = wait(trials, left_s, FIRST_EXCEPTION).done
            finally:
                with self._lock:
                    self._end_s = 0.0
                    for trial in self._running:
                        trial.stop()
            for future in done:
                future.result()

    def _try(self, number: int, recipe: Recipe, parent: str, servers: Servers) -> None:
        (folder := Path(parent, str(number))).mkdir()
        lines = [f"job {number}: {recipe.as_json()}"]
        with self._lock:
            if not self._end_s:
                return
            trial = DrawnTrial(recipe, folder, servers, lambda line: lines.append(f"  {line}"))
            self._running.add(trial)
        with contextlib.closing(trial), contextlib.suppress(Stopped):  # the cases that have ended count
            trial.run_trial(self._cases, self._seed + number, self._shrinks, self._only)
        lines += [f"  {line}" for failure in trial.report.failures for line in failure.lines()]
        with self._lock:
            self._running.discard(trial)
            click.echo("\n".join(lines))
            self.total.add(trial.report)
            self.kinds += trial.kinds
            self.jobs[not trial.report.failures] += 1


@click.command(context_settings={"show_default": True, "help_option_names": ["-h", "--help"]})
@click.option("--recipes", type=click.IntRange(1, 100_000), default=20, help="Training jobs to draw.")
@click.option("--first", type=click.IntRange(0), default=0, help="Leave out the jobs before this one.")
@click.option("--cases", type=click.IntRange(0, 1000), default=5, help="Cases of faults for each job.")
@click.option("--minutes", type=click.FloatRange(0), default=float("inf"), help="End after this time.")
@click.option("--seed", default=0, help="Seed of the jobs and the faults.")
@click.option("--jobs", type=click.IntRange(1, 256), default=6, help="Training jobs at a time.")
@click.option("--shrink/--no-shrink", default=True, help="Make each failing case simpler.")
@click.option("--recipe", multiple=True, metavar="JSON", help="Test this job instead of drawn ones.")
@click.option("--having", multiple=True, metavar="FIELD=A,B", help="Test only the jobs with such a value.")
@click.option("--only", default="", metavar="KIND,KIND", help="Draw only these kinds of faults.")
@click.option("--faults", metavar="JSON|FILE", help="Run this one case instead of drawn ones.")
def main(**options: Any) -> None:
    """Draw training jobs, run them under faults with fthsdp's runtime, and compare with a plain loop.

    Exit status: 0 all held; 1 something failed; 2 bad input.
    """
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        given = [msgspec.json.decode(text, type=Recipe) for text in options["recipe"]]
        cases = options["cases"] if options["faults"] is None else read_case(options["faults"])
    except (msgspec.MsgspecError, ScheduleError) as error:
        raise click.UsageError(str(error)) from None
    drawn = given or draw_recipes(options["recipes"], options["seed"], available_clusters())
    for having in options["having"]:
        name, _, values = having.partition("=")
        drawn = [recipe for recipe in drawn if str(getattr(recipe, name, None)) in values.split(",")]
        if not drawn:
            raise click.UsageError(f"no drawn job has {having}: write a field of a recipe, as layout=tp")
    began_s = time.monotonic()
    only = [kind for kind in options["only"].split(",") if kind]
    campaign = Campaign(cases, options["seed"], 60 * options["minutes"], options["shrink"], only)
    try:
        campaign.run(drawn, options["jobs"], options["first"])
    finally:
        total = campaign.total
        seconds = time.monotonic() - began_s
        click.echo("\n".join([*total.table(), *total.not_tested()]))
        for kind, count in sorted(campaign.kinds.items()):
            click.echo(f"{count} cases {kind}")
        click.echo(
            f"{campaign.jobs[False]} of {campaign.jobs.total()} jobs and {total.failed_cases} of "
            f"{total.cases} cases failed; in {total.unstruck_cases} a fault never struck. "
            f"{total.reference:,} steps equal the plain loop's. "
            f"{seconds:.0f} s, {3600 * total.cases / seconds:.0f} cases an hour"
        )
    sys.exit(bool(campaign.jobs[False]))


if __name__ == "__main__":
    main()

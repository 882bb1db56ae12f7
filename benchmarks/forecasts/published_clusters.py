"""Published runs beside what ``fthsdp validate`` computes for a synchronous job like them.

    python benchmarks/forecasts/published_clusters.py              the table, in a second
    python benchmarks/forecasts/published_clusters.py --emulate    also fthsdp, under the same failures

All of these runs were synchronous: at a failure the whole job went back to a checkpoint. The job files name
the source of each figure.
"""

import argparse
import os
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import msgspec

from emulator.forecast.capacity import capacity
from emulator.forecast.compare import synchronous_of
from emulator.forecast.emulated import mtbf_seconds
from emulator.forecast.job import PlannedJob
from emulator.forecast.job_file import read_job
from emulator.forecast.runs import ResultCache, carry_out
from emulator.forecast.validate import answer_of, tasks_of
from emulator.virtual.pool import LOCAL

JOBS = Path(__file__).parents[2] / "examples/jobs"


class Published(NamedTuple):
    """A run: its job file, its effective training time, and why the computed one differs."""

    file: str
    share: str
    difference: str


RUNS = (
    Published("paper-98k", "44 %", "none"),
    Published("meta-32k", "95-97 %", "checkpoints cost less there: with pauses of 2 s, not 30, it is 95 %"),
    Published("llama-405b-16k", "more than 90 %", "none; the pause of 30 s is fitted to this run"),
    Published("byterobust-9600", "97 %", "the rate of failures is not published: the default is taken"),
    Published("hlat-4096", "98.8 %", "rate and checkpoints are not published: the defaults are taken"),
    Published("opt-175b", "59 %", "many restarts were done by hand: with 6.5 hours for each it is 60 %"),
)


def _emulated(job: PlannedJob, hours: float, seeds: int) -> str:
    job = msgspec.structs.replace(job, run=msgspec.structs.replace(job.run, hours=hours, seeds=seeds))
    with tempfile.TemporaryDirectory(prefix="fthsdp-") as folder:
        tasks = tasks_of(job, None)
        jobs = os.cpu_count() or 1
        results = carry_out(tasks, ResultCache(Path(folder)), jobs, LOCAL, lambda steps: None)
    found = answer_of(job, capacity(job), results)
    return f"{found.effective.mean:.1%}" if found.effective else "does not fit"


def table(emulate: tuple[float, int] | None = None) -> str:
    """The table as Markdown. ``emulate``: hours and seeds of the emulated runs."""
    more = (" fthsdp |", "---|") if emulate else ("", "")
    lines = [
        f"| run | GPUs | a failure every | published | computed |{more[0]} difference |",
        f"|---|---|---|---|---|{more[1]}---|",
    ]
    for run in RUNS:
        job = read_job(JOBS / f"{run.file}.yaml")
        gap = mtbf_seconds(job)
        every = f"{gap / 60:,.0f} min" if gap < 6 * 3600 else f"{gap / 3600:,.1f} h"
        ours = f" {_emulated(job, *emulate)} |" if emulate else ""
        computed = f"{synchronous_of(job, gap):.0%}"
        lines.append(
            f"| `{run.file}` | {job.cluster.gpus:,} | {every} | {run.share} | {computed} |"
            f"{ours} {run.difference} |"
        )
    return "\n".join(lines)


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--emulate", action="store_true", help="run each job on the emulator, too")
    parser.add_argument("--hours", type=float, default=8.0)
    parser.add_argument("--seeds", type=int, default=2)
    asked = parser.parse_args()
    sys.stdout.write(table((asked.hours, asked.seeds) if asked.emulate else None) + "\n")


if __name__ == "__main__":
    main()

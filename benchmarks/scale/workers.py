"""Runs one job with one worker and with several, and compares step times, memory and traces.

    python benchmarks/scale/workers.py        98,304 ranks, clean and with a crash in FTAR
    python benchmarks/scale/workers.py --workers 2 --replicas 16 --ranks-per-replica 65536 --no-crash
    FTHSDP_COMPILED=build/compiled python benchmarks/scale/workers.py --json

A step is counted from commit to commit, as worker 0 sees them; the first, with the build and the join, is
"start". The step that a crash hits ends with the commit after it. Memory is the peak of all workers
together. After each window of virtual time workers wait for each other: how many windows a step takes is the
same on any machine.
"""

import argparse
import itertools
import json
import os
import platform
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from emulator.virtual.config.settings import RunSettings
from emulator.virtual.emulation import Emulation
from emulator.virtual.workers.crew import crew
from emulator.virtual.workers.windows import Windows
from faultinject import Schedule, loads
from ftruntime.log.eventlog import EventLog

CRASH = '{"schema": 1, "faults": [{"kind": "crash", "rank": [3, 17], "step": 2, "phase": "ftar"}]}'
ON_GPUS: dict[str, Any] = {"catch_up": "zeros", "overrides": {"served_rounds": 1, "ftar": {"sums": "ftar"}}}


class Commits:
    """A log that notes when each commit came. ``at``: wall seconds by step; ``windows``: how many by then."""

    def __init__(self, log: EventLog, crossing: Windows | None) -> None:
        self.log, self._crossing = log, crossing
        self.at, self.windows = [time.perf_counter()], [0]

    def __call__(self, entry: Any) -> None:
        self.log(entry)
        if entry[0] == "head" and entry[7] is not None and entry[7]["outcome"] == "committed":
            self.at.append(time.perf_counter())
            self.windows.append(0 if self._crossing is None else self._crossing.windows)


def measure(settings: RunSettings, faults: Schedule) -> dict[str, Any]:
    """Run the job once. Return the seconds of the start and of each later step, the memory, and the trace
    hash."""
    with tempfile.TemporaryDirectory(prefix="fthsdp-workers-") as folder:
        path = Path(folder) / "events.log"
        with crew(settings, faults, path) as team:
            commits = Commits(EventLog(path), team.crossing)
            Emulation(settings, faults, commits, crossing=team.crossing).run()
            commits.log.close()
            team.finish()
            total = team.total(commits.log)
    seconds = [round(b - a, 2) for a, b in zip(commits.at, commits.at[1:], strict=False)]
    return {
        "workers": settings.workers,
        "crash": bool(faults.faults),
        "start_s": seconds[0],
        "steps_s": seconds[1:],
        "windows": [b - a for a, b in itertools.pairwise(commits.windows)][1:],
        "peak_mib": total.peak_rss >> 20,
        "trace_hash": total.trace_hash,
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--workers", type=int, nargs="+", default=[1, 2], help="numbers of workers to compare"
    )
    parser.add_argument("--replicas", type=int, default=12)
    parser.add_argument("--ranks-per-replica", type=int, default=8192)
    parser.add_argument("--steps", type=int, default=4)
    parser.add_argument("--no-crash", action="store_true", help="only the run without faults")
    parser.add_argument("--only-crash", action="store_true", help="only the run with a crash in step 3")
    parser.add_argument(
        "--gpu", action="store_true", help="a GPU job's settings, with which no ring is copied"
    )
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    shape = {"replicas": options.replicas, "ranks_per_replica": options.ranks_per_replica}
    more = ON_GPUS if options.gpu else {}
    found = []
    for faults in [""] * (not options.only_crash) + [CRASH] * (not options.no_crash):
        for workers in options.workers:
            settings = RunSettings(**shape, steps=options.steps, workers=workers, **more).check()
            schedule = loads(faults, settings.shape()) if faults else Schedule()
            # A process of its own, as it would be: the heap that a job leaves makes the next one slower.
            with ProcessPoolExecutor(1, get_context("spawn")) as fresh:
                found.append(fresh.submit(measure, settings, schedule).result())
            if not options.json:
                print(row(found[-1]), flush=True)
    core = "Python" if os.environ.get("FTHSDP_COMPILED", "") in ("", "off") else "compiled core"
    if options.json:
        print(json.dumps({"core": core, "python": platform.python_version(), **shape, "runs": found}))
    else:
        print(f"{core}, Python {platform.python_version()}, load average {os.getloadavg()[0]:.1f} at the end")
    for crash in (False, True):
        assert len({run["trace_hash"] for run in found if run["crash"] is crash}) <= 1, "traces differ"


def row(run: dict[str, Any]) -> str:
    what = "crash in FTAR of step 3" if run["crash"] else "no fault"
    windows = f" in {', '.join(map(str, run['windows']))} windows" if run["workers"] > 1 else ""
    steps = ", ".join(f"{seconds:.1f}" for seconds in run["steps_s"])
    return (
        f"{run['workers']} workers, {what}: start {run['start_s']:.1f} s, steps {steps} s{windows}, "
        f"{run['peak_mib']:,} MiB, {run['trace_hash']}"
    )


if __name__ == "__main__":
    main()

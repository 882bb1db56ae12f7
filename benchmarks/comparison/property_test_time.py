"""Times the README's property test in several checkouts, with the same schedules.

    python -m benchmarks.comparison.property_test_time ../release .

Hypothesis's draws depend on the source that it finds, so they are made here, once. Each checkout then runs
them as the fixture does, in a new process of this interpreter. The time includes imports and baseline runs.
"""

import argparse
import os
import subprocess
import sys
import time
from contextlib import closing
from importlib import import_module
from pathlib import Path
from typing import Any

from hypothesis import given, settings
from msgspec.structs import replace

from faultinject import JobShape
from faultinject._drawn import draw_schedule
from faultinject.run_faults import DRAWN_KINDS
from faultinject.strategies import run_schedules

EXAMPLE = Path(__file__).resolve().parents[2] / "examples/property_test"
SHAPE = JobShape(replicas=3, ranks_per_replica=1)
MAX_FAULTS = 3


def drawn_seeds(examples: int) -> list[str]:
    seeds: list[str] = []

    @settings(max_examples=examples, derandomize=True, database=None, deadline=None)
    @given(run_schedules(SHAPE, max_faults=MAX_FAULTS))
    def draw(schedule: Any) -> None:
        seeds.append(str(schedule.faults.seed))

    draw()
    return seeds


def run(seeds: list[int], began_s: float) -> None:
    def say(line: str) -> None:
        print(f"{time.time() - began_s:5.1f} s  {line}", flush=True)

    has_moved = Path(os.environ["PYTHONPATH"], "conformance/crashtest").is_dir()  # since release 0.11
    package = "conformance.crashtest" if has_moved else "fthsdp.crashtest"
    tests, jobs, forks = (import_module(f"{package}.{name}") for name in ("_schedules", "job", "servers"))
    job = jobs.CrashTestJob(command=tests.command_for(SHAPE, ["train.py"]), mock_gpu="h100:8", folder=EXAMPLE)
    with closing(forks.Servers()) as servers, closing(tests.ScheduledTest(job, servers, say)) as test:
        course = replace(test.course(), shape=SHAPE)
        for seed in seeds:
            report = test.run(draw_schedule(seed, course, list(DRAWN_KINDS), MAX_FAULTS))
            assert not report.failures, report
        print(*test.summary(), sep="\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("checkouts", nargs="*", type=Path)
    parser.add_argument("--examples", type=int, default=20)
    parser.add_argument("--seeds", type=int, nargs="+", help=argparse.SUPPRESS)
    parser.add_argument("--began", type=float, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.seeds:
        return run(options.seeds, options.began)
    seeds = drawn_seeds(options.examples)
    for checkout in options.checkouts:
        began_s = time.time()
        command = [sys.executable, "-P", __file__, "--began", str(began_s), "--seeds", *seeds]
        subprocess.run(command, env=os.environ | {"PYTHONPATH": str(checkout.resolve())}, check=True)
        print(f"{checkout}: {time.time() - began_s:.1f} s")


if __name__ == "__main__":
    main()

"""Times an example of the README's property test in several checkouts, which take turns.

    python benchmarks/crashtest/example_cost.py ../release .

Each checkout needs its own ``.venv``. All run the same schedules, after their baseline runs.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import time
from pathlib import Path
from statistics import fmean

from conformance.crashtest._schedules import ScheduledTest, command_for
from conformance.crashtest.job import CrashTestJob
from conformance.crashtest.servers import Servers
from faultinject import JobShape
from faultinject.vocabulary import Crash, JobKilled

EXAMPLE = Path(__file__).resolve().parents[2] / "examples/property_test"
POINT = "compute.launch"
CASES = (
    (Crash(rank=(1, 0), step=3, point=POINT),),
    (JobKilled(step=5, point=POINT),),
    (Crash(rank=(0, 0), step=1, point=POINT), Crash(rank=(1, 0), step=7, point=POINT)),
)


def serve() -> None:
    """Run the case of each number on standard input, and print its seconds and CPU seconds."""
    command = command_for(JobShape(replicas=3, ranks_per_replica=1), ["train.py"])
    job = CrashTestJob(command=command, mock_gpu="h100:8", folder=EXAMPLE)
    with contextlib.closing(Servers()) as servers, contextlib.closing(ScheduledTest(job, servers)) as test:
        for line in sys.stdin:
            began, cpu_s = time.monotonic(), sum(os.times()[:4])
            with contextlib.redirect_stdout(sys.stderr):
                report = test.run(CASES[int(line) % len(CASES)] if line.strip() else ())
            assert report.ok, report
            print(time.monotonic() - began, sum(os.times()[:4]) - cpu_s, flush=True)


def ask(server: subprocess.Popen[str], case: object) -> list[float]:
    assert server.stdin and server.stdout
    print(case, file=server.stdin, flush=True)
    return [float(word) for word in server.stdout.readline().split()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("checkouts", nargs="*", type=Path, help="without any, it serves another process")
    parser.add_argument("--examples", type=int, default=6)
    options = parser.parse_args()
    if not options.checkouts:
        return serve()
    with contextlib.ExitStack() as stack:
        servers = []
        for checkout in options.checkouts:
            command = [checkout.resolve() / ".venv/bin/python", "-P", __file__]
            server = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            servers.append(stack.enter_context(server))
            ask(server, "")
        rounds = [[ask(server, case) for server in servers] for case in range(options.examples)]
    print("| checkout | seconds | CPU seconds | CPU seconds of each |\n|---|--:|--:|---|")
    for checkout, times in zip(options.checkouts, zip(*rounds, strict=True), strict=True):
        wall_s, cpu_s = zip(*times, strict=True)
        each = ", ".join(f"{seconds:.1f}" for seconds in cpu_s)
        print(f"| {checkout} | {fmean(wall_s):.1f} | {fmean(cpu_s):.1f} | {each} |")


if __name__ == "__main__":
    main()

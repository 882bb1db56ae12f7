"""Times ``fthsdp validate`` on each file of examples/jobs, and prints its answers as a table.

FTHSDP_COMPILED=off python benchmarks/forecasts/example_jobs.py [JOB_FILE ...]
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

JOBS = Path(__file__).parents[2] / "examples/jobs"


def row(job: Path) -> str:
    with tempfile.TemporaryDirectory() as out:
        command = [sys.executable, "-P", "-m", "fthsdp", "validate", str(job), "--json", "-q", "--out", out]
        began, cpu_s = time.monotonic(), sum(os.times()[:4])
        answer = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=False).stdout)
        times = f"{time.monotonic() - began:.0f} | {sum(os.times()[:4]) - cpu_s:.0f}"
    failures = sum(seed[2] for seed in answer["seeds"])
    goodput = "{mean:.3%} | {low:.3%}".format(**answer["effective"])
    stall = "".join(f"{each['used']:.0f} s" for each in answer["acceptance"] if "stall" in each["name"])
    verdict = "GO" if answer["go"] else "NO-GO"
    return f"| `{job.stem}` | {times} | {failures} | {goodput} | {stall} | {verdict} |"


def main() -> None:
    print("| job | seconds | CPU seconds | failures | goodput | at least | longest stall | verdict |")
    print("|---|--:|--:|--:|--:|--:|--:|---|")
    for job in [*map(Path, sys.argv[1:])] or sorted(JOBS.glob("*.yaml")):
        print(row(job), flush=True)


if __name__ == "__main__":
    main()

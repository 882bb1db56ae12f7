"""Breaks a GPU of a launched job in each life, and notes which host the launcher excludes.

    python -m benchmarks.cluster.broken_gpus [--write]

It needs the environment of ``.ci/cuda``, and runs the jobs of ``hangs.py`` on the stand-in driver.
"""

from __future__ import annotations

import argparse
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.pages import write_measured
from tests.ftruntime.launch.hangs import Hang, run

from .hangs import HANGS

# The kind in hanging_job.py, its description, and the tries in each layout.
FAULTS = [
    ("cuda-214-0-waits", "ECC error (214) while the script waits for the GPU, without NVML", 2),
    ("cuda-214-0-works", "ECC error (214) that only NCCL's watchdog sees, without NVML", 3),
    ("cuda-220-0-works", "NVLink error (220), without NVML", 1),
    ("cuda-719-79-works", "launch failure (719) with Xid 79: off the bus", 1),
    ("cuda-226-94-waits", "contained error (226) with Xid 94: ECC", 1),
    ("cuda-700-31-waits", "illegal address (700) with Xid 31: a bug in the script", 1),
]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true", help="put the table into hangs.md")
    options = parser.parse_args()
    kinds = [kind for kind, _, tries in FAULTS for _ in range(tries)]
    found: list[Hang] = []

    def measure(first: int, layout: str) -> None:
        with tempfile.TemporaryDirectory() as folder:
            faults = [f"{kind}:{rank % 4}" for rank, kind in enumerate(kinds, first)]
            for one in run(layout, faults, Path(folder), nccl=True):
                found.append(one)
                print(layout, one.kind, one.verdict, one.excluded, one.cause, flush=True)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(measure, range(len(HANGS)), HANGS))
    rows = ["| fault | tries | its host is excluded | another host is blamed |", "|---|---|---|---|"]
    for kind, description, _ in FAULTS:
        tries = [one for one in found if one.kind == kind]
        excluded = sum(one.host in one.excluded for one in tries)
        wrong = sum(bool({*one.blamed, *one.excluded} - {one.host}) for one in tries)
        rows.append(f"| {description} | {len(tries)} | {excluded} | {wrong} |")
    print(*rows, sep="\n")
    if options.write:
        write_measured(Path(__file__).with_name("hangs.md"), "\n".join(rows), "broken")


if __name__ == "__main__":
    main()

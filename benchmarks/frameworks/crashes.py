"""Crash-tests a program as two replicas of two ranks, with the cases that every adapter must pass.

    python -m benchmarks.frameworks.crashes -m benchmarks.training.titan_recipes

The program trains 12 steps, and saves every third.
"""

import json
import subprocess
import sys
from pathlib import Path

FTHSDP = [sys.executable, "-m", "fthsdp"]
CASES = (
    # A replica dies while gradients are summed, returns and catches up.
    [{"kind": "crash", "rank": [1, 1], "step": 1, "phase": "ftar"}],
    # The job continues from a checkpoint.
    [{"kind": "job_killed", "step": 7, "point": "apply.begin"}],
    # The main replica dies and returns, and the job then stops on a notice and continues.
    [
        {"kind": "crash", "rank": [0, 0], "step": 1, "point": "apply.begin"},
        {"kind": "notice", "step": 9, "point": "compute.launch"},
    ],
)


def crash_test(folder: Path, program: list[str]) -> None:
    """Run ``program`` in ``folder`` under each of ``CASES``. Raises CalledProcessError if one fails."""
    options = ["--jobs=1", *(f"--faults={json.dumps(case)}" for case in CASES)]
    launch = "fthsdp launch --replicas 2 --ranks 2 --".split()
    subprocess.run([*FTHSDP, "crashtest", *options, "--", *launch, *program], cwd=folder, check=True)


if __name__ == "__main__":
    crash_test(Path.cwd(), sys.argv[1:])

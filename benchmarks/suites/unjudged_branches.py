"""Lists the branches of the runtime that GPU jobs take through a kill, and that other tests do not.

    python -m benchmarks.suites.unjudged_branches FOLDER [GROUP ...]

It records each group of tests with coverage.py, unless FOLDER has its record, and subtracts the given groups,
or all, from ``jobs``. Every test here has a fault and judges numbers. A killed process leaves no record.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import Any, Final

import coverage

from ftruntime.after_import import when_imported

ROOT: Final = Path(__file__).parents[2]
GROUPS: Final = {
    "jobs": "pytest tests/gpu/test_kill.py -k real_buckets",
    "campaign": "pytest tests/campaign/test_campaign.py -k drawn_job_equals",
    "overlap": "pytest tests/train/test_overlap.py -k 'through_a_kill and 2-ring'",
    "dry_run": "pytest tests/gpu/test_cases.py -k device_code_through_a_kill",
    "emulator": "pytest tests/museum/test_emulator_museum.py",
    "sums_on_gpus": "pytest tests/crashtest/test_sums_on_gpus.py -k 'sound_job or only_replica'",
    "gate_job": "pytest tests/gpu/test_kill.py -k small_buckets",
    "campaign_on_gpus": "pytest tests/campaign/test_campaign.py -k mock_gpus",
    "slow_step": "pytest tests/campaign/test_campaign.py -k slow_step",
}
SETTINGS: Final = """[run]
branch = true
patch = subprocess, _exit
disable_warnings = already-imported, no-data-collected
include = */ftruntime/*
plugins = benchmarks.suites.unjudged_branches
data_file = {}
"""


def coverage_init(registry: Any, options: Any) -> None:
    """Keep backward passes in the calling thread, because coverage.py does not see those of autograd."""
    when_imported("torch", lambda: sys.modules["torch"].autograd.set_multithreading_enabled(False))


def branches(folder: Path, group: str) -> set[tuple[str, int, int]]:
    """Return the file, the line and the next line of each branch that ``group`` takes."""
    record = coverage.Coverage(file := folder / group, config_file=False)
    if not file.exists():
        # A crash test lets its job write only to the job's own folder and below /dev.
        with tempfile.TemporaryDirectory(dir="/dev/shm") as parts:
            (settings := Path(parts, "settings.ini")).write_text(SETTINGS.format(Path(parts, group)))
            command = [sys.executable, "-m", "coverage", "run", f"--rcfile={settings}", "-m"]
            variables = {**os.environ, "PYTHONPATH": str(ROOT)}
            subprocess.run([*command, *shlex.split(GROUPS[group])], cwd=ROOT, env=variables, check=True)
            record.combine([parts])
        record.save()
    record.load()
    data, found = record.get_data(), set[tuple[str, int, int]]()
    for name in data.measured_files():
        for line, targets in record._analyze(name).executed_branch_arcs().items():
            found.update((os.path.relpath(name, ROOT), line, target) for target in targets)
    return found


def main(folder: Path, groups: list[str]) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    left = branches(folder, "jobs")
    print(f"the jobs take {len(left)} branches", flush=True)
    for group in groups or list(GROUPS)[1:]:
        left -= branches(folder, group)
        print(f"{len(left)} are left without those of {group}", flush=True)
    by_file = defaultdict(list)
    for name, line, target in sorted(left):
        by_file[name].append(f"{line}->{target if target > 0 else 'exit'}")
    for name, arcs in by_file.items():
        print(name, *arcs)


if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1].startswith("-") or set(sys.argv[2:]) - set(GROUPS):
        sys.exit(f"{__doc__}\nThe groups are {', '.join(GROUPS)}.")
    main(Path(sys.argv[1]).resolve(), sys.argv[2:])

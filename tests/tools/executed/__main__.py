"""Runs the conformance suite under coverage, and fails if a function of the Trainer, the driver or FTAR has
not run under a fault and has no reason in unexecuted.toml. Further options go to pytest.

    python -m tests.tools.executed
    python -m tests.tools.executed --keep -k scaler
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import tomllib
from collections import Counter, defaultdict
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final

import coverage

from .recorder import LOGS_VARIABLE, ROOT

HERE: Final = Path(__file__).parent
FOLDERS: Final = ("train", "driver", "ftar")
# The stores run none of that code. The dry run and the simulator replace threads, which the recorder needs.
SUITE: Final = (
    *(f"conformance/_shipped/test_{name}.py" for name in ("all_reduce", "training", "whole_jobs")),
    *(
        f"--deselect=conformance/_shipped/test_whole_jobs.py::{name}"
        for name in ("TestDryRun", "TestSimulator")
    ),
)
BASELINE: Final = " without faults"  # ends the name of such a run


def run_suite(log: Path, options: list[str]) -> int:
    """Append what the suite executes to ``log``, and return pytest's exit status."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as logs:  # a job may create files there
        variables = {LOGS_VARIABLE: logs, "PYTHONPATH": os.pathsep.join([str(HERE / "site"), str(ROOT)])}
        command = [sys.executable, "-m", "pytest", "-q", "-p", f"{__package__}.recorder", *SUITE, *options]
        status = subprocess.call(command, cwd=ROOT, env=os.environ | variables)
        with log.open("a") as kept:
            for lines in (each.read_text().splitlines(keepends=True) for each in Path(logs).iterdir()):
                kept.writelines(line for line in lines if line.endswith("\n"))  # a kill may cut one off
    return status


def convert(log: Path, file: Path) -> None:
    """Write ``log`` as a data file of coverage with a context for each test, and each test's CPU seconds."""
    arcs: dict[str, dict[str, set[tuple[int, int]]]] = defaultdict(lambda: defaultdict(set))
    seconds: dict[str, dict[str, float]] = defaultdict(dict)
    for test, has_faults, process, used_s, new in map(json.loads, log.read_text().splitlines()):
        seconds[test][process] = used_s
        for source, pairs in new.items():
            arcs[test if has_faults else test + BASELINE][source].update(map(tuple, pairs))
    data = coverage.CoverageData(str(file))
    data.erase()
    for context, by_source in arcs.items():
        data.set_context(context)
        data.add_arcs(by_source)
    totals = {test: round(sum(each.values()), 2) for test, each in seconds.items()}
    file.with_name("cpu_seconds.json").write_text(json.dumps(totals, indent=1))


def under_faults(file: Path) -> dict[str, Any]:
    """Return coverage's report on each source file, by its path below ``ftruntime``."""
    measured = coverage.Coverage(str(file), config_file=False)
    measured.load()
    sources = [str(source) for folder in FOLDERS for source in (ROOT / "ftruntime" / folder).rglob("*.py")]
    report = file.with_name("report.json")
    measured.json_report(sources, str(report), contexts=[f"(?<!{BASELINE})$"])
    files = json.loads(report.read_text())["files"]
    return {name.rpartition("ftruntime/")[2]: found for name, found in files.items()}


def judge(files: dict[str, Any]) -> bool:
    """Print the share of executed branches and the unexplained functions. Return whether there are none."""
    totals: dict[str, Counter[str]] = defaultdict(Counter)
    idle = []
    for name, found in files.items():
        for function, region in found["functions"].items():
            if function and region["summary"]["num_statements"]:  # not a module's top level, nor a protocol
                counts = {key: region["summary"][key] for key in ("num_branches", "covered_branches")}
                for folder in (name.partition("/")[0], "all"):
                    totals[folder].update(counts, functions=1, run=bool(region["executed_lines"]))
                idle += [] if region["executed_lines"] else [f"{name}:{function}"]
    for folder in (*FOLDERS, "all"):
        count = totals[folder]
        taken, branches = count["covered_branches"], count["num_branches"]
        functions = f"{count['run']:,} of {count['functions']:,} functions"
        print(f"{folder}: {taken:,} of {branches:,} branches ({taken / branches:.1%}), {functions}")
    patterns = " ".join(tomllib.loads((HERE / "unexecuted.toml").read_text()).values()).split()
    unexplained = [name for name in idle if not any(fnmatchcase(name, pattern) for pattern in patterns)]
    for name in unexplained:
        print(f"{name} has not run under a fault: let a job run it, or give the reason in unexecuted.toml")
    return not unexplained


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--out", type=Path, default=ROOT / ".tox/executed", help="the folder of the data")
    parser.add_argument("--keep", action="store_true", help="add to the data of earlier runs of this source")
    options, for_pytest = parser.parse_known_args()
    options.out.mkdir(parents=True, exist_ok=True)
    log, data = options.out / "arcs.jsonl", options.out / "coverage.sqlite"
    if not options.keep:
        log.write_bytes(b"")
    status = run_suite(log, for_pytest)
    convert(log, data)
    return int(not judge(under_faults(data))) or status


if __name__ == "__main__":
    sys.exit(main())

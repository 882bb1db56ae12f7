"""Plants the bugs of guarantees_blind.toml, and sees which of four tools finds each with its default effort.

    python -m benchmarks.suites.default_effort
    python -m benchmarks.suites.default_effort --tools dry-run simulator -- sampler-mark-is-trusted
    python -m benchmarks.suites.default_effort --tools property -- commit-forgets-passed-skips+unchanged

Names that are joined by "+" are planted together: one run that passes shows that the tool misses them all.
The name "unchanged" plants nothing. A tool is stopped at its first finding, before it shrinks that.
PYTEST_ADDOPTS="-k edited" keeps the conformance suite to one of its jobs.
"""

import argparse
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.scale.planted_bugs import plant
from tests.tools.mutants.table import ROOT, Mutant, mutants

TABLE = {mutant.name: mutant for mutant in mutants("guarantees_blind.toml")}
UNCHANGED = "unchanged"
PYTEST = "pytest -x -p no:cacheprovider --hypothesis-seed 0"
GUIDE = "--mock-gpu h100:8 --replicas 3 --ranks 256 --random-faults 2"  # docs/dry-runs.md
# The suites of stores and all-reduces run none of the changed code. The simulator gets the histories of its
# default minute on an idle core, so that a busy machine gives the same result.
TOOLS = {
    "dry-run": f"fthsdp run {GUIDE} -- {ROOT}/examples/at_scale.py",
    "property": f"{PYTEST} -k mock --rootdir . test_faults.py",
    "conformance": f"{PYTEST} conformance/_shipped/test_training.py conformance/_shipped/test_whole_jobs.py",
    "simulator": "fthsdp fuzz --simulator --schedules 24",
}
FINDING = re.compile(r"^problem: .*|case \d+.*FAILED.*|^E  +\S.*|^trace \w+\n.*", re.M)
POLL_S = 0.5


def first_finding(tool: str, copy: Path) -> str:
    """Run ``tool`` on the source in ``copy``, and return its first finding, or "" if it passes."""
    log = copy / f"{tool}.txt"
    command = [sys.executable, "-m", *TOOLS[tool].split()]
    variables = os.environ | {"PYTHONPATH": str(copy), "PYTHONUNBUFFERED": "1"}
    with (
        log.open("wb") as output,
        subprocess.Popen(command, cwd=copy, env=variables, stdout=output, stderr=output) as process,
    ):
        while True:
            status = process.poll()
            # The simulator prints its findings only at the end, but stores them at once.
            files = (log, *copy.glob("fuzz/failures/*/story.txt")) if tool == "simulator" else (log,)
            if found := FINDING.search("".join(file.read_text(errors="replace") for file in files)):
                process.send_signal(signal.SIGTERM)
                return found[0].splitlines()[-1].strip()
            if status is not None:
                return f"exit status {status}; see {log}" if status else ""
            time.sleep(POLL_S)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME[+NAME]", help="default: none, and then each alone")
    parser.add_argument("--tools", nargs="+", choices=TOOLS, default=list(TOOLS))
    options = parser.parse_args()
    groups = [names.split("+") for names in options.names or (UNCHANGED, *TABLE)]
    if unknown := {name for group in groups for name in group} - {UNCHANGED, *TABLE}:
        parser.error(f"there is no bug {min(unknown)}: choose among {', '.join(TABLE)}")
    out = Path(tempfile.mkdtemp(prefix="default-effort-"))
    print(f"the runs are in {out}\n| bugs | tool | finding |\n|---|---|---|", flush=True)
    for number, group in enumerate(groups):
        edits = tuple(edit for name in group if name != UNCHANGED for edit in TABLE[name].edit)
        copy = out / str(number)
        plant(Mutant("+".join(group), "", "", edits), copy)
        for file in (ROOT / "examples/property_test").glob("*.py"):
            (copy / file.name).write_bytes(file.read_bytes())
        for tool in options.tools:
            print(
                f"| {', '.join(group)} | {tool} | {first_finding(tool, copy)[:160] or 'nothing'} |",
                flush=True,
            )


if __name__ == "__main__":
    main()

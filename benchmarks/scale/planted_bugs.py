"""Plants each bug of tests/tools/mutants/scale.toml, and sees whether ``fthsdp run`` finds it.

    python -m benchmarks.scale.planted_bugs
    python -m benchmarks.scale.planted_bugs --job "--replicas 3 --ranks 1024 --nodes 6"
    python -m benchmarks.scale.planted_bugs --script llama.py --slowdown 4

Each bug gets runs with three drawn faults, with one seed after another, until one fails or the time is over.
A bug of the section "load" needs no faults.
The name "unchanged" plants nothing, and shows whether this machine raises false alarms.
"""

import argparse
import itertools
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.tools.mutants.table import ROOT, Mutant, bent_sources, mutants

PACKAGES = ("conformance", "emulator", "faultinject", "fthsdp", "ftruntime")
UNCHANGED = Mutant("unchanged", "", "", (), job="--replicas 2 --ranks 136 --nodes 4")
TABLE = {mutant.name: mutant for mutant in (UNCHANGED, *mutants("scale.toml"))}
HEADER = "| bug | job | seed | faults | finding |\n|---|---|---|---|---|"


def plant(mutant: Mutant, copy: Path) -> None:
    for package in PACKAGES:
        shutil.copytree(ROOT / package, copy / package)
    for module, source in bent_sources(mutant).items():
        (copy / f"{module.replace('.', '/')}.py").write_text(source)


def run(copy: Path, job: str, seed: int, script: str) -> tuple[str, str]:
    """Run ``job`` with the source in ``copy``. Return its kinds of faults, and its first problem or ""."""
    name, *arguments = script.split()
    folder = copy / f"seed-{seed}"
    options = f"--mock-gpu h100:8 {job} --seed {seed}".split()
    command = [sys.executable, "-m", "fthsdp", "run", *options, f"--folder={folder}"]
    with folder.with_suffix(".txt").open("wb") as log:
        status = subprocess.call(
            [*command, "--", str(ROOT / "examples" / name), *arguments],
            cwd=copy,
            env=os.environ | {"PYTHONPATH": str(copy)},
            stdout=log,
            stderr=log,
        )
    if not (folder / "rehearsal.json").exists():
        sys.exit(f"the run has ended with status {status} and no verdict: see {folder}.txt")
    schedule = folder / "schedule.json"
    faults = json.loads(schedule.read_text())["faults"] if schedule.exists() else []
    problems = json.loads((folder / "rehearsal.json").read_text())["problems"]
    finding = next(iter(problems), f"exit status {status}") if status else ""
    return ", ".join(f"`{fault['kind']}`" for fault in faults), finding


def hunt(mutant: Mutant, first_seed: int, out: Path, options: argparse.Namespace) -> str:
    """Return the row of ``mutant``, which describes its last run."""
    plant(mutant, out / mutant.name)
    job = options.job or mutant.job
    drawn = "" if mutant.section == "load" else "--random-faults 3"
    deadline = time.monotonic() + 60 * options.minutes
    for seed in itertools.count(first_seed):
        words = f"{job} {drawn} --slowdown {options.slowdown}"
        faults, finding = run(out / mutant.name, words, seed, options.script)
        if finding or time.monotonic() > deadline:
            break
    return f"| `{mutant.name}` | `{job}` | {seed} | {faults} | {finding[:160] or 'nothing'} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME[:FIRST_SEED]", help="default: all, from seed 0")
    parser.add_argument("--job", help="the size, as options of fthsdp run; default: the least for each bug")
    parser.add_argument("--script", default="at_scale.py", help="in examples, with its arguments")
    parser.add_argument("--minutes", type=float, default=10, help="after which a bug gets no further run")
    parser.add_argument("--slowdown", type=float, default=1, help="the factor on all timeouts")
    options = parser.parse_args()
    chosen = [name.partition(":") for name in options.names or TABLE]
    if unknown := [name for name, _, _ in chosen if name not in TABLE]:
        parser.error(f"there is no bug {unknown[0]}: choose among {', '.join(TABLE)}")
    out = Path(tempfile.mkdtemp(prefix="planted-bugs-"))
    print(f"the runs are in {out}\n{HEADER}", flush=True)
    for name, _, seed in chosen:
        print(hunt(TABLE[name], int(seed or 0), out, options), flush=True)


if __name__ == "__main__":
    main()

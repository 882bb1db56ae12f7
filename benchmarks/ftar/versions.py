"""Runs FTAR's benchmarks in this checkout and in another, in turns (README.md has figures).

    git worktree add ../earlier COMMIT
    python benchmarks/ftar/versions.py ../earlier
    python benchmarks/ftar/versions.py ../earlier --only fetch --trials 5

Each checkout runs its own ``wire.py``, ``recovery.py`` and fetch case of ``vs_torchft.py``.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
BOUND_S = 600
Figures = Iterator[tuple[str, float]]
FETCH = """
import dataclasses, json, signal, sys
try:
    from benchmarks.comparison import cases as vs_cases, jobs as vs_jobs
except ImportError:  # an earlier checkout, whose benchmarks are in one folder
    from benchmarks import vs_cases, vs_jobs
signal.signal(signal.SIGTERM, signal.default_int_handler)
make = lambda shape: vs_jobs.Ours(dataclasses.replace(shape, **json.loads(sys.argv[1])), "")
print(json.dumps(vs_cases.fetch(make, vs_jobs.DEFAULT, 1, 10**9, 3)))
"""


def script(checkout: Path, name: str) -> Path:
    """Return the path of one of FTAR's benchmarks. Earlier checkouts have all benchmarks in one folder."""
    present = checkout.resolve() / f"benchmarks/ftar/{name}.py"
    return present if present.exists() else checkout.resolve() / f"benchmarks/ftar_{name}.py"


def output(checkout: Path, *words: str) -> Any:
    """The JSON that ``python WORDS`` prints in ``checkout``. Raises SubprocessError."""
    environment = os.environ | {"PYTHONPATH": str(checkout), "FTHSDP_COMPILED": ""}
    command = [sys.executable, *words]
    with subprocess.Popen(command, cwd=checkout, env=environment, stdout=subprocess.PIPE) as process:
        try:
            printed, _ = process.communicate(timeout=BOUND_S)
        except subprocess.TimeoutExpired:
            process.terminate()  # not killed: it has processes of its own to end
            raise
    if process.returncode:
        raise subprocess.SubprocessError(f"a benchmark in {checkout} failed; its output is above")
    return json.loads(printed.splitlines()[-1])


def wire(checkout: Path) -> Figures:
    for members in ("2", "4"):
        rows = output(
            checkout, str(script(checkout, "wire")), "--json", "--members", members, "--chunk-mib", "1"
        )
        for way, name in (("ftar", "ring"), ("ftar native", "ftar")):
            if way in rows:
                speed = rows["gloo"]["median_ms"] / rows[way]["median_ms"]
                yield f"`{name}`, {members} members: speed relative to gloo", speed


def recovery(checkout: Path) -> Figures:
    for row in output(checkout, str(script(checkout, "recovery")), "--json", "--deaths", "1", "--mib", "4"):
        yield f"{row['how']}: noticed, ms", 1e3 * row["noticed_s"]
        yield f"{row['how']}: from then until summed again, ms", 1e3 * (row["stopped_s"] + row["again_s"])


def fetch(checkout: Path) -> Figures:
    (stall_s,), (_, spread_s) = output(checkout, "-c", FETCH, "{}")
    yield "a joiner fetches 1 GB: longest step less the median, ms", 1e3 * stall_s
    yield "the same for 20 steps without a joiner, ms", 1e3 * spread_s


def snapshot(checkout: Path) -> Figures:
    """As ``fetch``, but no part of the state is frozen. Earlier checkouts lack this case."""
    for compute_s in (0.05, 0.5) if checkout == ROOT else ():
        changes = json.dumps({"state_is_trained": True, "compute_s": compute_s})
        (stall_s,), _ = output(checkout, "-c", FETCH, changes)
        yield f"updates wait for the whole snapshot, steps of {compute_s:g} s: delay, ms", 1e3 * stall_s


PARTS = {"wire": wire, "recovery": recovery, "fetch": fetch, "snapshot": snapshot}


def cell(values: list[float]) -> str:
    spread = f" ({min(values):.3g} to {max(values):.3g})" if len(values) > 1 else ""
    return f"{statistics.median(values):.3g}{spread}" if values else "-"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("other", type=Path, help="another checkout of this project")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--trials", type=int, default=1)
    given = parser.parse_args()
    if not script(given.other, "wire").is_file():
        parser.exit(2, f"{given.other} is no checkout of this project: make one with git worktree add\n")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    found: dict[str, tuple[list[float], list[float]]] = defaultdict(lambda: ([], []))
    try:
        for part in given.only * given.trials:
            for column, checkout in enumerate((given.other.resolve(), ROOT)):
                print(f"{part} in {checkout}", file=sys.stderr)
                for name, value in PARTS[part](checkout):
                    found[name][column].append(value)
    except KeyboardInterrupt:
        sys.exit(130)
    except subprocess.SubprocessError as error:
        sys.exit(f"ftar_versions: {error}")
    finally:
        print("| median (range) | other checkout | this one |\n|---|---|---|")
        for name, columns in found.items():
            print(f"| {name} | {' | '.join(map(cell, columns))} |")


if __name__ == "__main__":
    main()

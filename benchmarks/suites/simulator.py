"""Measures the simulator: its speed and replay, its branch coverage, and the planted bugs that it finds.

python -m benchmarks.suites.simulator speed --write
python -m benchmarks.suites.simulator coverage --histories 300 --write
python -m benchmarks.suites.simulator bugs --write
"""

from __future__ import annotations

import argparse
import resource
import shutil
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import coverage

from benchmarks.pages import write_measured
from conformance.simulator.client import Simulator
from conformance.simulator.draw import numbered
from conformance.simulator.history import Script
from fthsdp.selftest.mutants.table import ROOT, Mutant, bent_sources, mutants

from .simulator_coverage import FOLDERS

PACKAGES = ("fthsdp", "ftruntime", "emulator", "faultinject", "conformance")


def speed(options: argparse.Namespace) -> Iterator[str]:
    """Run 100 histories twice, the second time in another process and in reverse."""
    yield "| script | histories a CPU minute | equal in a replay |\n|---|---|---|"
    counts: dict[Script, int] = {"driver": 75, "trainer": 25}
    for script, count in counts.items():
        histories = [numbered(options.seed, number, script) for number in range(count)]
        before_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        with closing(Simulator()) as one, closing(Simulator()) as other:
            first = list(map(one.run, histories))
            equal = sum(other.run(history) == first.pop() for history in reversed(histories))
        cpu_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before_s
        yield f"| {script} | {2 * count * 60 / cpu_s:.0f} | {equal} of {count} |"


def branches(options: argparse.Namespace) -> Iterator[str]:
    """Count the branches that a campaign takes."""
    total = coverage.Coverage(None, branch=True, config_file=False)
    with tempfile.TemporaryDirectory() as records, closing(Simulator()) as simulator:
        simulator.server = "benchmarks.suites.simulator_coverage", f"{records}/history"
        for number in range(options.histories):
            simulator.run(numbered(options.seed, number))
            data = coverage.CoverageData(f"{records}/history")
            data.read()
            total.get_data().add_arcs({file: data.arcs(file) or [] for file in data.measured_files()})
            data.erase()
    yield f"| folder | branches taken in {options.histories:,} histories |\n|---|---|"
    for folder in FOLDERS:
        files = (ROOT / "ftruntime" / folder).rglob("*.py")
        counts = [pair for file in files for pair in total.branch_stats(str(file)).values()]
        exits, taken = map(sum, zip(*counts, strict=True))
        yield f"| `{folder}/` | {taken:,} of {exits:,} ({taken / exits:.0%}) |"


@contextmanager
def _planted(some: Sequence[Mutant]) -> Iterator[Simulator]:
    together = Mutant("", "", "", tuple(edit for mutant in some for edit in mutant.edit))
    with tempfile.TemporaryDirectory() as copy, closing(Simulator(Path(copy))) as simulator:
        for package in PACKAGES:
            shutil.copytree(ROOT / package, Path(copy, package))
        for module, source in bent_sources(together).items():
            Path(copy, f"{module.replace('.', '/')}.py").write_text(source, encoding="utf-8")
        yield simulator


def bugs(options: argparse.Namespace) -> Iterator[str]:
    """Search with all bugs that are still hidden, which costs one campaign instead of twenty. A bug counts
    as found only if a history fails with that bug alone, and passes without it."""
    hidden = [one for one in mutants("simulator.toml") if one.name in (options.only or [one.name])]
    yield "| planted bug | first found by |\n|---|---|"
    with ExitStack() as singles, ExitStack() as current, closing(Simulator()) as sound:
        alone = {mutant: singles.enter_context(_planted([mutant])) for mutant in hidden}
        together = current.enter_context(_planted(hidden))
        for number in range(options.histories):
            history = numbered(options.seed, number)
            if number % 100 == 0:
                print(f"history {number}: {len(hidden)} bugs are hidden", file=sys.stderr)
            if not (hidden and together.run(history).findings):
                continue
            if findings := sound.run(history).findings:
                print(f"history {number} fails without a planted bug: {findings[0]}", file=sys.stderr)
                continue
            for mutant in list(hidden):
                if findings := alone[mutant].run(history).findings:
                    yield f"| {mutant.name} | history {number}: {findings[0].label} |"
                    hidden.remove(mutant)
                    alone[mutant].close()
                    current.close()
                    together = current.enter_context(_planted(hidden))
    yield from (f"| {mutant.name} | **missed** in {options.histories:,} histories |" for mutant in hidden)


def main() -> None:
    parts = {"speed": speed, "coverage": branches, "bugs": bugs}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("part", choices=parts)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--histories", type=int, default=1000)
    parser.add_argument("--only", nargs="+", metavar="BUG")
    parser.add_argument("--write", action="store_true", help="put the table into simulator.md")
    options = parser.parse_args()
    rows = []
    for row in parts[options.part](options):
        print(row, flush=True)
        rows.append(row)
    if options.write:
        write_measured(Path(__file__).with_suffix(".md"), "\n".join(rows), options.part)


if __name__ == "__main__":
    main()

"""Measures the simulator: its speed and replay, its branch coverage, and the planted bugs that it finds.

python -m benchmarks.suites.simulator speed --histories 32 --write
python -m benchmarks.suites.simulator coverage --histories 80 --write
python -m benchmarks.suites.simulator bugs --seed 3 --histories 300 --write
"""

from __future__ import annotations

import argparse
import resource
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

import coverage

from benchmarks.pages import write_measured
from emulator.simulator.client import Simulator
from emulator.simulator.costs import restart_s
from emulator.simulator.draw import numbered
from emulator.simulator.history import History, Script
from tests.tools.mutants.table import ROOT, Mutant, bent_sources, mutants

from .simulator_coverage import FOLDERS


def speed(options: argparse.Namespace) -> Iterator[str]:
    """Run the histories twice, the second time in another process and in reverse."""
    yield "| script | histories a CPU minute | hours of training a CPU minute | equal in a replay |"
    yield "|---|---|---|---|"
    counts: dict[Script, int] = {"driver": options.histories * 3 // 4, "trainer": options.histories // 4}
    for script, count in counts.items():
        histories = [numbered(options.seed, number, script) for number in range(count)]
        before_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        with closing(Simulator()) as one, closing(Simulator()) as other:
            first = list(map(one.run, histories))
            hours = sum(outcome.trained_s for outcome in first) / 3600
            equal = sum(other.run(history) == first.pop() for history in reversed(histories))
        cpu_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before_s
        minutes = cpu_s / 60 / 2
        yield f"| {script} | {count / minutes:.0f} | {hours / minutes:.2f} | {equal} of {count} |"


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


def _sources(some: Sequence[Mutant]) -> dict[str, str]:
    return bent_sources(Mutant("", "", "", tuple(edit for mutant in some for edit in mutant.edit)))


def _culprits(
    simulator: Simulator, history: History, suspects: Sequence[Mutant]
) -> Iterator[tuple[Mutant, str]]:
    """Yield those of ``suspects`` with which ``history`` fails, each alone, and the finding's label."""
    if not (suspects and (findings := simulator.run(history, _sources(suspects)).findings)):
        return
    if len(suspects) == 1:
        yield suspects[0], findings[0].label
    else:
        yield from _culprits(simulator, history, suspects[::2])
        yield from _culprits(simulator, history, suspects[1::2])


def _effort(history: History) -> float:
    """Estimate a history's CPU seconds. The cheap ones go first, since each finding takes a dozen runs."""
    ranks = max(launch.replicas * launch.ranks for launch in history.launches)
    faults = [one.fault for launch in history.launches for one in launch.faults]
    virtual_s = history.launches[-1].until * history.step_s + sum(
        min(100, getattr(one, "duration", 0)) for one in faults
    )
    virtual_s += (len(history.launches) + len(faults)) * restart_s(history)
    return ranks * (virtual_s * (1 + history.has_ftar) / 300 + (0.6 if history.script == "trainer" else 0.2))


def bugs(options: argparse.Namespace) -> Iterator[str]:
    """Search with all bugs that are still hidden, which costs one campaign instead of twenty. A bug counts
    as found only if a history fails with that bug alone, and passes without it."""
    hidden = [one for one in mutants(options.table) if one.name in (options.only or [one.name])]
    yield "| planted bug | first found by |\n|---|---|"
    with closing(Simulator()) as simulator:
        histories = [(number, numbered(options.seed, number)) for number in range(options.histories)]
        for done, (number, history) in enumerate(sorted(histories, key=lambda pair: _effort(pair[1]))):
            if done % 25 == 0:
                print(f"after {done} histories, {len(hidden)} bugs are hidden", file=sys.stderr)
            if not (hidden and simulator.run(history, _sources(hidden)).findings):
                continue
            if findings := simulator.run(history).findings:
                print(f"history {number} fails without a planted bug: {findings[0]}", file=sys.stderr)
                continue
            for half in (hidden[::2], hidden[1::2]):
                for mutant, label in _culprits(simulator, history, half):
                    yield f"| {mutant.name} | history {number}: {label} |"
                    hidden.remove(mutant)
    yield from (f"| {mutant.name} | **missed** in {options.histories:,} histories |" for mutant in hidden)


def main() -> None:
    parts = {"speed": speed, "coverage": branches, "bugs": bugs}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("part", choices=parts)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--histories", type=int, default=1000)
    parser.add_argument("--table", default="simulator_blind.toml", help="the file of planted bugs")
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

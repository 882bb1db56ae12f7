"""Searches the simulator's histories for planted bugs, and prints the first history that finds each.

python -m benchmarks.suites.simulator --seed 3 --histories 300
"""

import argparse
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing

from emulator.simulator.client import Simulator
from emulator.simulator.costs import restart_s
from emulator.simulator.draw import numbered
from emulator.simulator.history import History
from tests.tools.mutants.table import Mutant, bent_sources, mutants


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
        simulator.server = ("tests.emulator.simulator.planting",)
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
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--histories", type=int, default=1000)
    parser.add_argument("--table", default="simulator_blind.toml", help="the file of planted bugs")
    parser.add_argument("--only", nargs="+", metavar="BUG")
    for row in bugs(parser.parse_args()):
        print(row, flush=True)


if __name__ == "__main__":
    main()

"""Measures what grows with a replica, in three parts. The last needs root.

    python -m benchmarks.scale.rank_costs --out FOLDER --write

counts     what one rank uses at its start, in a step, in a save and in a restart
store      the store and a leader at the start of 12 replicas of up to 8,192 ranks
rehearsal  a job on mock GPUs and on hosts made of network namespaces, which loses a rank and a host

Counts that FOLDER has already are not taken again. The default sizes need 20 GiB.
"""

from __future__ import annotations

import argparse
import shutil
import sys
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from benchmarks.pages import write_measured
from benchmarks.scale import store_start
from ftruntime.protocol.errors import ConfigError
from tests.emulator.dry_run.dry_run_hosts import rehearse
from tests.ftruntime.train.rank_costs import HELD, PHASES, USED, Costs, costs, run

PARTS = ("counts", "store", "rehearsal")
SIZES = [16, 64, 256]
STORE_SIZES = (512, 2048, 8192)


def table(by_size: dict[int, Costs]) -> str:
    """Return a table of everything that is used at all. What a rank holds is shown after its save."""
    rows = [(phase, name) for name in USED for phase in PHASES] + [("save", name) for name in HELD]
    sizes = [f"{who} of {ranks}" for who in ("any other", "rank 0") for ranks in by_size]
    lines = [f"| count | in | {' | '.join(sizes)} |", "|---|---|" + "--:|" * len(sizes)]
    for phase, name in rows:
        cells = [found[phase, name][who] for who in (1, 0) for found in by_size.values()]
        if any(cells):
            lines.append(
                f"| {name} | {phase if name in USED else ''} | {' | '.join(f'{c:,}' for c in cells)} |"
            )
    return "\n".join(lines)


def plot(by_size: dict[int, Costs], file: Path) -> None:
    """Draw each count, summed over the phases, relative to its value at the smallest size."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 3.6), layout="constrained")
    sizes = list(by_size)
    for axes, who, title in zip(
        figure.subplots(1, 2, sharey=True), (1, 0), ("any other rank", "rank 0"), strict=True
    ):
        for name in (*USED, *HELD):
            phases = PHASES if name in USED else ("save",)
            totals = [sum(found[phase, name][who] for phase in phases) for found in by_size.values()]
            axes.plot(sizes, [total / max(1, totals[0]) for total in totals], marker="o", label=name)
        axes.plot(sizes, [size / sizes[0] for size in sizes], "k:", label="in proportion")
        axes.set(xscale="log", yscale="log", title=title, xlabel="ranks in the replica")
        axes.set_xticks(sizes, map(str, sizes))
        axes.minorticks_off()
    figure.axes[0].set_ylabel(f"times the count at {sizes[0]} ranks")
    figure.legend(*figure.axes[0].get_legend_handles_labels(), loc="outside right center")
    figure.savefig(file, metadata={"Date": None})


def count(options: argparse.Namespace) -> str:
    by_size = {}
    for ranks in options.ranks:
        folder = options.out / str(ranks)
        if costs(folder, ranks) is None:
            print(f"counting at {ranks} ranks", file=sys.stderr)
            run(folder, ranks, "--no-shards-sent")
        if (found := costs(folder, ranks)) is None:
            sys.exit(f"the job of {ranks} ranks has failed: see {folder / 'output.txt'}")
        by_size[ranks] = found
    if options.write:
        plot(by_size, Path(__file__).with_suffix(".svg"))
    return table(by_size)


def play_store(options: argparse.Namespace) -> str:
    with ProcessPoolExecutor(1, max_tasks_per_child=1) as fresh:
        rows = list(fresh.map(partial(store_start.row, 12), STORE_SIZES))
    return "\n".join([store_start.HEADER, "|---|--:|--:|--:|", *rows])


def play_dry_run(options: argparse.Namespace) -> str:
    shutil.rmtree(options.out / "rehearsal", ignore_errors=True)
    lines = []
    for line in rehearse(options.out / "rehearsal", *options.rehearse):
        print(line, file=sys.stderr)
        lines.append(f"- {line[0].upper()}{line[1:]}.")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--out", type=Path, required=True, help="the folder for the jobs")
    parser.add_argument("--only", choices=PARTS)
    parser.add_argument("--ranks", type=int, nargs="+", default=SIZES, help="for the counts")
    parser.add_argument(
        "--rehearse", type=int, nargs=3, default=(4, 60, 60), metavar=("REPLICAS", "RANKS", "RANKS_PER_NODE")
    )
    parser.add_argument("--write", action="store_true", help="rank_costs.md and rank_costs.svg")
    options = parser.parse_args()
    options.out = options.out.absolute()
    for part, measure in zip(PARTS, (count, play_store, play_dry_run), strict=True):
        if options.only in (None, part):
            try:
                print(text := measure(options), flush=True)
            except ConfigError as error:
                parser.error(str(error))
            if options.write:
                write_measured(Path(__file__).with_suffix(".md"), text, part)


if __name__ == "__main__":
    main()

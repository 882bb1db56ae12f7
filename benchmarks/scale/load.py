"""Plots the load of dry runs against their ranks, and writes load.svg and the table of load.md.

    python -m benchmarks.scale.load small/summary.json large/summary.json

Each file is the summary of a dry run, as ``one_run.py slurm`` or ``--json`` writes it.
"""

import argparse
import json
from pathlib import Path
from typing import Any

from benchmarks.pages import markdown, write_measured
from emulator.dry_run._load_bounds import MEASURES, WHEN

SHOWN = ("store_connections", "store_requests", "store_bytes", "rank_messages", "rank_descriptors", "files")
Loads = dict[int, dict[str, Any]]  # the figures of a summary, by the job's ranks


def series(loads: Loads, name: str, when: str) -> dict[int, int]:
    return {ranks: load[when][name]["count"] for ranks, load in loads.items() if name in load.get(when, ())}


def plot(loads: Loads, file: Path) -> None:
    from matplotlib import rcParams
    from matplotlib.figure import Figure

    rcParams["svg.fonttype"] = "none"
    figure = Figure(figsize=(10, 5.6), layout="constrained")
    legend = {}
    for axes, name in zip(figure.subplots(2, 3, sharex=True).flat, SHOWN, strict=True):
        for number, (when, words) in enumerate(WHEN.items()):
            if counts := series(loads, name, when):
                (legend[words],) = axes.plot(list(counts), list(counts.values()), f"C{number}o-")
        axes.set(xscale="log", yscale="log", title=MEASURES[name])
        axes.set_ylim(1, 3 * axes.get_ylim()[1])
        axes.set_xticks(list(loads), [f"{ranks:,}" for ranks in loads])
        axes.tick_params(axis="x", which="minor", bottom=False)
    figure.supxlabel("ranks in the job")
    figure.legend(legend.values(), legend, loc="outside upper center", ncols=len(legend))
    figure.savefig(file, metadata={"Date": None})


def table(loads: Loads) -> str:
    lines = [
        [MEASURES[name], words, *(f"{counts[ranks]:,}" if ranks in counts else "" for ranks in loads)]
        for name in (*SHOWN, "messages")
        for when, words in WHEN.items()
        if (counts := series(loads, name, when))
    ]
    return markdown(["count", "in", *(f"{ranks:,} ranks" for ranks in loads)], lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("summaries", type=Path, nargs="+")
    summaries = [json.loads(file.read_bytes()) for file in parser.parse_args().summaries]
    by_size = {sum(each["ranks"].values()): each["load"]["figures"] for each in summaries}
    loads = {ranks: by_size[ranks] for ranks in sorted(by_size)}
    plot(loads, Path(__file__).with_suffix(".svg"))
    write_measured(Path(__file__).with_suffix(".md"), table(loads), "load")


if __name__ == "__main__":
    main()

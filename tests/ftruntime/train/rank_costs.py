"""Runs the job of ``counted_rank.py``, and reads what its ranks have used."""

import json
import shutil
from pathlib import Path

from tests.processes import Processes

PHASES = ("start", "step", "save", "restart")
USED: tuple[str, ...] = (
    "store requests",
    "addresses received",
    "files opened",
    "index bytes",
    "object bytes",
)
USED += ("tree agreements", "ring collectives")
HELD = ("sockets", "gloo's sockets", "threads", "private MiB")
Costs = dict[tuple[str, str], tuple[int, int]]  # by phase and count: rank 0, and the largest of the others


def run(folder: Path, ranks: int, *options: str) -> None:
    """Run the job of ``counted_rank.py`` in ``folder``, with one replica of ``ranks``."""
    shutil.rmtree(folder, ignore_errors=True)
    script = [Path(__file__).with_name("counted_rank.py"), folder.resolve(), *options]
    with Processes(folder) as job:
        job.fthsdp("launch", "--replicas", 1, "--ranks", ranks, "--tries", 2, "--", *script).wait()


def costs(folder: Path, ranks: int) -> Costs | None:
    """Return the counts in ``folder``: of rank 0, and the largest of any other. None if it lacks some."""
    file = folder / "counts"
    lines = [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []
    found: Costs = {}
    for phase in PHASES:
        of_rank = {line["rank"]: line for line in lines if line["phase"] == phase}
        if len(of_rank) < ranks:
            return None
        for name in (*USED, *HELD):
            first, *others = (of_rank[rank].get(name, 0) for rank in range(ranks))
            found[phase, name] = first, max(others)
    return found

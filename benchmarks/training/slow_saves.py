"""Counts the steps that real jobs lose at SIGKILL and SIGTERM if saves are slow, compared with a plain loop.

python -m benchmarks.training.slow_saves [--at-once 26] [--only safe] [--write]
"""

import argparse
import contextlib
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from benchmarks.pages import markdown, write_measured
from ftruntime.health.limits import NOTICE_S
from tests.processes import Processes

SCRIPT = Path(__file__).with_name("slow_saves_job.py").resolve()
PATIENCE_S = 900.0
HEADER = """\
| a save takes | steps between saves | signal | when | fthsdp: lost | plain loop: lost |
|--:|--:|---|---|--:|--:|
"""


class Row(NamedTuple):
    """One trial: ``signal`` comes ``delay_s`` after the job has begun ``step``."""

    save_s: float
    every: int
    signal: str
    step: int
    delay_s: float = 0.0


ROWS = [
    *(
        Row(save_s, 140, signal, step)
        for save_s in (0.1, 15.0, 60.0)
        for signal in ("SIGKILL", "SIGTERM")
        for step in (275, 298)
    ),
    Row(60.0, 40, "SIGKILL", 40, 90.0),
]
EQUAL_TIMES = [Row(60.0, 40, "SIGKILL", 0, seconds) for seconds in (110.0, 170.0)]


def steps_in(folder: Path) -> list[int]:
    return list(map(int, re.findall(r"@ (\d+)\n", (folder / "output.txt").read_text())))


@contextlib.contextmanager
def at_step(command: list[str], folder: Path, step: int) -> Iterator[subprocess.Popen[bytes]]:
    """Run ``command`` until it begins ``step`` or a later one. After the block, kill all its processes."""
    with Processes(folder) as processes:
        processes.patience_s = PATIENCE_S
        (folder / "output.txt").unlink(missing_ok=True)  # of an earlier start
        job = processes.start(*command)
        processes.runs_until(lambda: max(steps_in(folder), default=-1) >= step)
        yield job


def trial(row: Row, system: str) -> tuple[int, int]:
    """Return how many steps the job keeps, and how many it had finished at the signal."""
    launcher = "-m fthsdp launch --replicas 1 --".split() if system == "fthsdp" else []
    command = [sys.executable, *launcher, str(SCRIPT), system, str(row.save_s), str(row.every)]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        with at_step(command, folder, row.step) as job:
            time.sleep(row.delay_s)
            trained = steps_in(folder)[-1]
            if row.signal == "SIGTERM":
                job.terminate()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    job.wait(NOTICE_S + 5)
        if launcher:
            with at_step(command, folder, 0):
                kept = steps_in(folder)[0]
        else:
            kept = max((int(file.parent.name[5:]) for file in folder.glob("step-*/.metadata")), default=0)
    print(f"{system}, {row}: trained {trained}, kept {kept}", file=sys.stderr, flush=True)
    return kept, trained


def trials(rows: list[Row], at_once: int) -> Iterator[tuple[Row, list[tuple[int, int]]]]:
    with ThreadPoolExecutor(at_once) as pool:
        results = [[pool.submit(trial, row, system) for system in ("fthsdp", "plain")] for row in rows]
    return zip(rows, ([one.result() for one in pair] for pair in results), strict=True)


def lost(at_once: int) -> str:
    table = HEADER
    for row, pair in trials(ROWS, at_once):
        when = f"{row.delay_s:g} s after step {row.step}" if row.delay_s else f"step {row.step}"
        counts = (f"{max(0, trained - kept)} of {trained}" for kept, trained in pair)
        cells = (f"{row.save_s:g} s", str(row.every), row.signal, when, *counts)
        table += f"| {' | '.join(cells)} |\n"
    return table


def safe(at_once: int) -> str:
    lines = [
        [f"{row.delay_s:g} s", *(str(kept) for kept, _ in pair), *(str(done - kept) for kept, done in pair)]
        for row, pair in trials(EQUAL_TIMES, at_once)
    ]
    return markdown(
        ["SIGKILL after", "fthsdp: safe", "plain loop: safe", "fthsdp: lost", "plain loop: lost"], lines
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--at-once", type=int, default=8, help="how many jobs run at a time")
    parser.add_argument("--only", choices=["lost", "safe"], help="measure one of the two tables")
    parser.add_argument("--write", action="store_true", help="put the tables into slow_saves.md")
    options = parser.parse_args()
    for part, marker in ((lost, "measured"), (safe, "measured safe")):
        if options.only in (None, part.__name__):
            print(table := part(options.at_once))
            if options.write:
                write_measured(Path(__file__).with_suffix(".md"), table, marker)


if __name__ == "__main__":
    main()

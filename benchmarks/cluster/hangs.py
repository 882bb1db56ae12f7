"""Lets ranks of a launched job hang in many ways, and notes which host the launcher blames.

    python -m benchmarks.cluster.hangs [--write] [--nccl] [--at-once N] [LAYOUT ...]

Each layout is one job of four nodes on loopback, with one hang in each life
(``tests/ftruntime/launch/hangs.py``). ``--nccl`` needs the environment of ``.ci/cuda``, and runs on the
stand-in driver of ``tests/cuda``.
"""

import argparse
import re
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.pages import write_measured
from tests.ftruntime.launch.hangs import Hang, run

HANGS = {
    "fsdp": ["loader:1", "forward:3", "backward:2", "skip:1", "lock:0", "gil:2", "sigstop:0", "forward:all"],
    "fsdp+tp": ["loader:2", "forward:0", "backward:3", "skip:2", "gil:0", "sigstop:1"],
    "fsdp+pp": ["loader:1", "forward:2", "backward:0", "skip:3", "lock:3", "sigstop:2"],
    "pp": ["loader:0", "forward:2", "backward:1", "gil:3", "objects:1"],
}
# Each has a job of its own, because a missed deadline for joining doubles the next one.
BEFORE_JOINING = {
    "fsdp": ["start-lock:2", "start-sigstop:0", "warm-up:all"],
    "fsdp+tp": ["warm-up:1"],
    "fsdp+pp": ["warm-up:3"],
    "pp": ["start-gil:1"],
}


def evidence(hang: Hang) -> str:
    """Shorten the line that named the rank to what differs between hangs."""
    if "silent" in hang.cause or "frozen" in hang.cause:
        return "silence"
    places = re.findall(r"(?:in|from) (\w+) \(", hang.cause)
    reason = re.search(r"it has (not reached|called|gone astray in) \w+:(\w+)", hang.cause)
    parts = [f"in `{place}`" for place in places[-1:]]
    if reason is not None:
        parts.append(f"has {reason[1]} `{reason[2]}`")
    return "; ".join(parts)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("layouts", nargs="*", default=list(HANGS))
    parser.add_argument("--write", action="store_true", help="put the table into hangs.md")
    parser.add_argument("--nccl", action="store_true", help="measure NCCL's column, and not gloo's")
    parser.add_argument("--at-once", type=int, default=1, help="how many jobs run at a time")
    options = parser.parse_args()
    jobs = [(layout, HANGS[layout]) for layout in options.layouts]
    jobs += [(layout, [hang]) for layout in options.layouts for hang in BEFORE_JOINING[layout]]
    page = Path(__file__).with_suffix(".md")
    # The cells of the other back end and of other layouts stay as they are.
    written = re.findall(
        r"^\| (\S+) \| (\S+) \| (\d|all) \| (.*) \| (.*) \|$", page.read_text(), re.MULTILINE
    )
    cells = {row[:3]: list(row[3:]) for row in written}

    def measure(layout: str, hangs: list[str]) -> None:
        with tempfile.TemporaryDirectory() as folder:
            for hang in run(layout, hangs, Path(folder), options.nccl):
                cell = f"{hang.verdict}: {evidence(hang)}".removesuffix(": ")
                cells.setdefault((layout, hang.kind, hang.rank), ["", ""])[options.nccl] = cell
                print(layout, hang.kind, hang.rank, hang.verdict, hang.cause, flush=True)

    with ThreadPoolExecutor(options.at_once) as pool:
        list(pool.map(lambda job: measure(*job), jobs))
    if options.write:
        write_measured(page, tables(cells))


def tables(cells: dict[tuple[str, ...], list[str]]) -> str:
    lines = ["| hangs of one rank | right host | nobody | wrong host |", "|---|---|---|---|"]
    for column, name in enumerate(("gloo", "NCCL")):
        counted = (row[column] for key, row in cells.items() if key[2] != "all" or row[column] != "nobody")
        verdicts = Counter(cell.partition(":")[0] for cell in counted)
        lines.append(f"| {name} | {verdicts['right']} | {verdicts['nobody']} | {verdicts['WRONG']} |")
    lines += ["", "| layout | hang | rank | gloo | NCCL |", "|---|---|---|---|---|"]
    return "\n".join(lines + [f"| {' | '.join((*key, *row))} |" for key, row in cells.items()])


if __name__ == "__main__":
    main()

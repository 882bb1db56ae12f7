"""Lets ranks of a launched job hang in many ways, and notes which host the launcher blames.

    python -m benchmarks.cluster.hangs [--write] [LAYOUT ...]

Each layout is one job of four nodes on loopback, with one hang in each life (``hanging_job.py``).
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import secrets
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from benchmarks.pages import write_measured
from ftruntime.launch.nodes.host_records import HostRecords

JOB = Path(__file__).with_name("hanging_job.py")
HOSTS = ("a", "b", "c", "d")
LIFE_S = 180.0  # a life that lasts longer has not been ended
HANGS = {
    "fsdp": ["loader:1", "forward:3", "backward:2", "skip:1", "lock:0", "gil:2", "sigstop:0", "forward:all"],
    "fsdp+tp": ["loader:2", "forward:0", "backward:3", "skip:2", "gil:0", "sigstop:1"],
    "fsdp+pp": ["loader:1", "forward:2", "backward:0", "skip:3", "lock:3", "sigstop:2"],
    "pp": ["loader:0", "forward:2", "backward:1", "gil:3"],
}
# Each has a job of its own, because a missed deadline for joining doubles the next one.
BEFORE_JOINING = {
    "fsdp": ["start-lock:2", "start-sigstop:0", "warm-up:all"],
    "fsdp+tp": ["warm-up:1"],
    "fsdp+pp": ["warm-up:3"],
    "pp": ["start-gil:1"],
}


class Hang(NamedTuple):
    """``host`` is that of the rank that hung, or "" if all did. ``cause`` is the blamed host's record."""

    kind: str
    rank: str
    host: str
    blamed: tuple[str, ...]
    cause: str

    @property
    def verdict(self) -> str:
        return "nobody" if not self.blamed else "right" if self.blamed == (self.host,) else "WRONG"


def free_ports() -> tuple[int, int]:
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as two:
        return one.getsockname()[1], two.getsockname()[1]


def run(layout: str, hangs: list[str], folder: Path) -> list[Hang]:
    """Run one job through ``hangs``. Its output is in ``folder / "output.txt"``."""
    port, store_port = free_ports()
    limits = {"FTHSDP_NOTICE_SECONDS": "0", "FTHSDP_HANG_SECONDS": "20", "OMP_NUM_THREADS": "1"}
    variables = {"FTHSDP_TOKEN": secrets.token_hex(16), **limits}
    with contextlib.ExitStack() as stack:
        output = stack.enter_context((folder / "output.txt").open("a"))

        def start(*words: object, **more: str) -> None:
            command = [sys.executable, "-m", "fthsdp", *map(str, words)]
            environment = os.environ | variables | more
            process = subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=output)
            stack.callback(process.wait)
            stack.callback(process.terminate)

        sizes = ["--replicas", 1, "--ranks", 4, "--ranks-per-node", 1, "--tries", 0]
        start("launch", *sizes, "--interface", "127.0.0.1", "--port", port, "--store-port", store_port)
        for host in HOSTS:
            start("node", f"127.0.0.1:{port}", "--host", host, "--", JOB, layout, *hangs, HANGING_HOST=host)
        return _watch(hangs, folder)


def _watch(hangs: list[str], folder: Path) -> list[Hang]:
    found = []
    before: Counter[str] = Counter()
    for life, hang in enumerate(hangs):
        deadline = time.monotonic() + LIFE_S
        while not (folder / f"host-{life + 1}-0").exists():
            if time.monotonic() > deadline:
                raise TimeoutError(f"{hang} has not ended:\n{(folder / 'output.txt').read_text()[-4000:]}")
            time.sleep(0.2)
        records = HostRecords(folder / "run").all
        failures = Counter({host: record.failures for host, record in records.items()})
        blamed = tuple(sorted(failures - before))
        before = failures
        kind, _, rank = hang.partition(":")
        host = "" if rank == "all" else (folder / f"host-{life}-{rank}").read_text()
        found.append(Hang(kind, rank, host, blamed, records[blamed[0]].cause if blamed else ""))
    return found


def evidence(hang: Hang) -> str:
    """Shorten the line that named the rank to what differs between hangs."""
    if "silent" in hang.cause:
        return "silence"
    places = re.findall(r"(?:in|from) (\w+) \(", hang.cause)
    reason = re.search(r"it has (not reached|called|gone astray in) gloo:(\w+)", hang.cause)
    parts = [f"in `{place}`" for place in places[-1:]]
    if reason is not None:
        parts.append(f"has {reason[1]} `{reason[2]}`")
    return "; ".join(parts)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("layouts", nargs="*", default=list(HANGS))
    parser.add_argument("--write", action="store_true", help="put the table into hangs.md")
    options = parser.parse_args()
    rows = ["| layout | hang | rank | host blamed | evidence |", "|---|---|---|---|---|"]
    verdicts: Counter[str] = Counter()
    jobs = [(layout, HANGS[layout]) for layout in options.layouts]
    jobs += [(layout, [hang]) for layout in options.layouts for hang in BEFORE_JOINING[layout]]
    for layout, hangs in jobs:
        with tempfile.TemporaryDirectory() as folder:
            for hang in run(layout, hangs, Path(folder)):
                rows.append(f"| {layout} | {hang.kind} | {hang.rank} | {hang.verdict} | {evidence(hang)} |")
                print(rows[-1], flush=True)
                if hang.host or hang.blamed:
                    verdicts[hang.verdict] += 1
    total = f"Of {verdicts.total()} hangs of one rank, the right host is blamed in {verdicts['right']}, "
    total += f"nobody in {verdicts['nobody']}, and a wrong one in {verdicts['WRONG']}."
    print(total)
    if options.write:
        write_measured(Path(__file__).with_suffix(".md"), "\n".join([total, "", *rows]))


if __name__ == "__main__":
    main()

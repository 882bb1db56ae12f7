"""Measures how long a decision takes to reach all of N members, for each kind of store and for torchft.

    python benchmarks/comparison/vs_stores.py --torchft-python PATH        writes vs_stores.md
    python benchmarks/comparison/vs_stores.py --rounds 20

All in one run, in turns. As root everything runs in the real-time class: what neighbours on the machine do to
processes that wait for each other is not measured then. Without torchft's interpreter its column is left out,
and so is etcd where there is none.
"""

from __future__ import annotations

import argparse
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1]))

import psutil  # noqa: E402
from rich.console import Console  # noqa: E402
from rich.markdown import Markdown  # noqa: E402

from benchmarks.comparison import quorum as q  # noqa: E402
from benchmarks.pages import write_measured  # noqa: E402
from ftruntime.stores import Where  # noqa: E402
from ftruntime.wire import Endpoint  # noqa: E402

CLIENTS = (2, 12, 64)
FEW = 12  # clients of a library that blocks have two threads each, and here they share one process


def etcd(folder: Path) -> tuple[subprocess.Popen[str], Where]:
    """Start one etcd server in ``folder``. Clients wait until it is up."""
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
        port, peers = one.getsockname()[1], other.getsockname()[1]
    at, peer = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{peers}"
    command = ["etcd", "--data-dir", str(folder / "etcd"), "--listen-client-urls", at]
    command += ["--advertise-client-urls", at, "--listen-peer-urls", peer]
    command += ["--initial-advertise-peer-urls", peer, "--initial-cluster", f"default={peer}"]
    quiet = subprocess.DEVNULL
    server = subprocess.Popen(command, stdout=quiet, stderr=quiet, text=True)
    return server, Where((Endpoint("127.0.0.1", port),), "etcd")


def tcpstore(folder: Path) -> tuple[subprocess.Popen[str], Where]:
    server, at = q.embedded(folder, "--tcpstore")
    return server, Where(at.endpoints, "tcp")


def undisturbed() -> bool:
    """Move this process and its future children into the real-time class. Return False if that is not
    allowed."""
    try:
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(20))
    except OSError:
        return False
    return True


def figure(times: list[float]) -> str:
    """Format the median, and the range of the middle 80% of the values."""
    ordered, tenth = sorted(times), len(times) // 10
    low, high = ordered[tenth] * 1000, ordered[-1 - tenth] * 1000
    return f"{q.milliseconds(times):.2f} ({low:.2f} to {high:.2f})"


def measured(rounds: int, python: str, shown: Console) -> str:
    """Measure every store, and return the Markdown table."""
    kinds: dict[str, q.Serve] = {"embedded": q.embedded, "tcpstore": tcpstore}
    if shutil.which("etcd"):
        kinds["etcd"] = etcd
    lines = [f"| members | {' | '.join(kinds)} | torchft |", "|---" * (len(kinds) + 2) + "|"]
    for count in CLIENTS:
        cells = []
        for name, serve in kinds.items():
            few = name == "embedded" or count <= FEW
            shown.print(f"{count} members, {name}", style="dim") if few else None
            cells.append(figure(q.ours(count, rounds, 0, serve)[0]) if few else "")
        cells.append(figure(q.torchft(python, count, rounds)) if python else "")
        lines.append(f"| {count} | {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--torchft-python", default="", help="an interpreter that has torchft")
    parser.add_argument("--rounds", type=int, default=100, help="decisions for each figure")
    options = parser.parse_args()
    shown, alone = Console(stderr=True), undisturbed()
    table = measured(options.rounds, options.torchft_python, shown)
    how = "in the real-time class" if alone else "among the machine's other processes"
    cores, load = psutil.cpu_count(), os.getloadavg()[0]
    about = f"Milliseconds, median (8 of 10 lie between), {how}; {cores} cores, load average {load:.0f}.\n"
    Console().print(Markdown(f"{about}\n{table}"))
    if options.torchft_python:
        write_measured(HERE / "vs_stores.md", f"{about}\n{table}")


if __name__ == "__main__":
    main()

"""What a replica that comes back costs the others when its first step takes long, with and without warm-up.

    python benchmarks/first_step.py
    python benchmarks/first_step.py --first-s 30

Three replicas train a small model whose first forward pass in a process takes 8 seconds: it stands for what
compiling takes. One replica is killed and comes back. The figures are of the others: seconds from one commit
to the next, before the kill, and at worst since the new life has registered.
"""

from __future__ import annotations

import argparse
import itertools
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil
import torch

from conformance.journals.run_log import entries_of
from ftruntime.protocol.config import Timeouts
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores.query import Unreachable, connect, look
from ftruntime.train import Trainer

ROOT = Path(__file__).resolve().parents[1]
STEP_S = 0.1  # the least that a step takes, so that a job has not too many of them
PATIENT = Timeouts(chunk=60, round=150, close=300, lease=200, rollback_grace=60)  # nobody is given up


class Samples:
    """Eight bytes each."""

    def tokens(self, stream: int, index: int) -> bytes:
        return bytes((stream * 31 + index * 7 + i) % 256 for i in range(8))


def train(first_s: float, warm_up: bool) -> None:
    """One rank, until it is ended."""
    torch.manual_seed(0)
    torch.set_num_threads(1)
    model = torch.nn.Linear(8, 8)
    trainer = Trainer(
        model, torch.optim.SGD(model.parameters(), lr=1e-4), Samples(),
        samples_per_step=4, warm_up=warm_up, config={"timeouts": PATIENT},
    )  # fmt: skip
    for step in trainer.steps(until=1_000_000):
        time.sleep(first_s)
        first_s = STEP_S
        model(torch.tensor([list(sample) for sample in step.samples]) / 256).square().sum().backward()


def stalls(folder: Path, first_s: float, warm_up: bool) -> tuple[float, float]:
    """Seconds from commit to commit: the median before the kill, the worst since the new life is there."""
    command = [sys.executable, "-m", "ftruntime.launch", "--replicas", "3", "--folder", str(folder), "--"]
    command += [__file__, "--first-s", str(first_s), "--rank", str(int(warm_up))]
    with (folder / "out").open("wb") as out:
        job = subprocess.Popen(command, stdout=out, stderr=out, env={**os.environ, "PYTHONPATH": str(ROOT)})
    try:
        _await_up(folder, 1)
        _kill(job.pid, "2")
        _await_up(folder, 2)
    finally:
        job.send_signal(signal.SIGTERM)
        job.wait()
    log = entries_of(folder)
    back = next(e[1] for e in log if e[0] == "register" and e[2:4] == [2, 2])
    times = [e[1] for e in log if e[0] == "head" and e[7] is not None and e[7]["outcome"] == "committed"]
    steps = [(later, later - earlier) for earlier, later in itertools.pairwise(times)]
    return statistics.median(s for at, s in steps if at < back), max(s for at, s in steps if at >= back)


def _await_up(folder: Path, life: int) -> None:
    """Wait until all replicas have trained for a while, the last one in its ``life``."""
    for _ in range(600):
        time.sleep(0.5)
        try:
            found = look(connect(str(folder), "job"))
        except (Unreachable, ConfigError):
            continue
        states = [(r["state"], r["incarnation"]) for r in found["replicas"]]
        if states == [("up", 1), ("up", 1), ("up", life)] and found["step"]:
            time.sleep(5 * life)
            if look(connect(str(folder), "job"))["step"] > found["step"] + 5:
                return
    raise TimeoutError(f"life {life} did not come: {(folder / 'out').read_text()}")


def _kill(launcher: int, replica: str) -> None:
    for child in psutil.Process(launcher).children():
        if child.environ().get("FTHSDP_REPLICA") == replica:
            child.kill()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--first-s", type=float, default=8.0, help="what the first step of a process takes")
    parser.add_argument("--rank", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.rank is not None:
        train(arguments.first_s, bool(arguments.rank))
        return
    print("warm-up  a step, median, s  the worst since the return, s")
    for warm_up in (True, False):
        with tempfile.TemporaryDirectory() as folder:
            usual, worst = stalls(Path(folder), arguments.first_s, warm_up)
        print(f"{'yes' if warm_up else 'no':7}  {usual:17.2f}  {worst:28.2f}", flush=True)


if __name__ == "__main__":
    main()

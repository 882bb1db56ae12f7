"""What it costs to compare the states of all replicas, beside steps of the same run that do not.

    python benchmarks/checksums.py
    python benchmarks/checksums.py --state-mib 1024 --step-s 2

Three replicas of one rank compare their states in every second step. A rank holds a state of so many MiB.
Most of it is frozen, so that summing gradients takes no time; its step sleeps, as a host does while a GPU
computes. The figures are seconds from one commit to the next.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import torch

from conformance.journals.run_log import entries_of
from ftruntime.driver.background_checks import checksums
from ftruntime.protocol.config import Timeouts
from ftruntime.train import Trainer

ROOT = Path(__file__).resolve().parents[1]
PATIENT = Timeouts(chunk=60, round=150, close=300, lease=200, rollback_grace=60)  # nobody is given up
FIRST = 4  # steps that are left out: somebody may still be starting


class Samples:
    """Eight bytes each."""

    def tokens(self, stream: int, index: int) -> bytes:
        return bytes((stream * 31 + index * 7 + i) % 256 for i in range(8))


def train(state_mib: int, step_s: float, steps: int) -> None:
    """One rank, to the end."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = torch.nn.ModuleDict({"frozen": torch.nn.Linear(1024, 256 * state_mib, bias=False)})
    model["frozen"].requires_grad_(False)
    model["head"] = torch.nn.Linear(8, 8)
    optimizer = torch.optim.SGD(model["head"].parameters(), lr=1e-4)
    config = {"timeouts": PATIENT, "checksum_every": 2}
    trainer = Trainer(model, optimizer, Samples(), samples_per_step=4, config=config)
    for step in trainer.steps(until=steps):
        time.sleep(step_s)
        model["head"](torch.tensor([list(s) for s in step.samples]) / 256).square().sum().backward()


def seconds(folder: Path, arguments: argparse.Namespace) -> tuple[list[float], list[float]]:
    """From commit to commit: of steps that compare, and of those that do not."""
    command = [sys.executable, "-m", "ftruntime.launch", "--replicas", "3", "--folder", str(folder), "--"]
    command += [__file__, "--rank", "--state-mib", str(arguments.state_mib)]
    command += ["--step-s", str(arguments.step_s), "--steps", str(arguments.steps)]
    subprocess.run(
        command, env={**os.environ, "PYTHONPATH": str(ROOT)}, check=True, stderr=subprocess.DEVNULL
    )
    commits = [e for e in entries_of(folder) if e[0] == "head" and e[7] and e[7]["outcome"] == "committed"]
    times = {entry[7]["step_after"]: entry[1] for entry in commits}
    found: tuple[list[float], list[float]] = ([], [])
    for step in range(FIRST, arguments.steps):
        found[step % 2].append(times[step + 1] - times[step])
    return found


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--state-mib", type=int, default=256, help="of each rank")
    parser.add_argument("--step-s", type=float, default=0.5, help="of forward and backward")
    parser.add_argument("--steps", type=int, default=44)
    parser.add_argument("--rank", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.rank:
        train(arguments.state_mib, arguments.step_s, arguments.steps)
        return
    with tempfile.TemporaryDirectory() as folder:
        compared, plain = (statistics.median(found) for found in seconds(Path(folder), arguments))
    block = np.zeros(arguments.state_mib << 20, np.uint8)
    began = time.perf_counter()
    checksums([block])
    spent = time.perf_counter() - began
    print(f"step that compares {compared:.3f} s, step that does not {plain:.3f} s: {compared / plain:.3f} x")
    print(f"checksums of {arguments.state_mib} MiB in a thread of their own: {spent:.3f} s")


if __name__ == "__main__":
    main()

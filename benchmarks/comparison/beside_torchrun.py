"""Measures an unchanged script's time from ``kill -9`` of a rank to its next step, beside torchrun's.

    python -m benchmarks.comparison.beside_torchrun           writes its table into beside_torchrun.md

Both launchers get the same options and the same script, ``plain_rank.py``.
"""

import argparse
import os
import signal
import statistics
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.pages import machine, write_measured
from tests.processes import Processes

SCRIPT = Path(__file__).with_name("plain_rank.py")
LAUNCHERS = {"torchrun": ["torch.distributed.run"], "fthsdp launch": ["fthsdp", "launch"]}
STEPS_BEFORE = 30  # of each start, before it is killed


def steps_of_next_start(job: Processes, earlier: set[int]) -> tuple[int, float]:
    """Wait until a process that is not among ``earlier`` has trained for a while. Return its id and the time
    of its first step."""

    def steps() -> list[tuple[int, float]]:
        lines = (line.split() for line in (job.folder / "steps").read_text().split("\n")[:-1])
        return [(int(pid), float(at)) for pid, at in lines if int(pid) not in earlier]

    job.until(lambda: len(steps()) >= STEPS_BEFORE, every_s=0.1)
    return steps()[0]


def restarts_s(launcher: list[str], kills: int) -> list[float]:
    """Run the script under ``launcher``, and return the seconds from each kill to the next step."""
    command = [sys.executable, "-m", *launcher, "--standalone", "--nproc-per-node=2", "--max-restarts=100"]
    variables = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    # Otherwise torchrun's new ranks may read the addresses of the dead ones from its store, and fail again.
    variables["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    with tempfile.TemporaryDirectory() as name, Processes(Path(name), **variables) as job:
        (job.folder / "steps").touch()
        job.start(*command, SCRIPT)
        found, killed = [], set[int]()
        pid, _ = steps_of_next_start(job, killed)
        for _ in range(kills):
            killed.add(pid)
            killed_at = time.monotonic()
            os.kill(pid, signal.SIGKILL)
            pid, first_at = steps_of_next_start(job, killed)
            found.append(first_at - killed_at)
        return found


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--kills", type=int, default=5, help="for each launcher")
    kills = parser.parse_args().kills
    found = {name: restarts_s(launcher, kills) for name, launcher in LAUNCHERS.items()}
    theirs = statistics.median(found["torchrun"])
    lines = [
        f"| launcher | median of {kills} kills, s | fastest | slowest | of torchrun's |",
        "|---|--:|--:|--:|--:|",
    ]
    for name, seconds in found.items():
        middle = statistics.median(seconds)
        lines.append(
            f"| {name} | {middle:.2f} | {min(seconds):.2f} | {max(seconds):.2f} | {middle / theirs:.2f} |"
        )
    print("\n".join(lines))
    write_measured(Path(__file__).with_suffix(".md"), "\n".join([f"{machine()}.\n", *lines]))


if __name__ == "__main__":
    main()

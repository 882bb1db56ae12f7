"""Times a step without faults beside stock DDP, the stock Hugging Face Trainer and torchft.

    python -m benchmarks.comparison.step_time --torchft-python PATH

It needs unshare, ip and tc, and an idle machine. Each job runs in a network namespace of its own.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import subprocess
import sys
import tempfile
from datetime import date
from pathlib import Path
from statistics import median

from benchmarks.pages import machine, markdown, versions, write_measured

RANK = Path(__file__).with_name("step_time_rank.py")
LAYERS = 12
LIGHTHOUSE = "127.0.0.1:29510"
# The loop, the replicas, and the job that it is compared with.
JOBS = {
    "DDP": ("ddp", 1, "DDP"),
    "fthsdp, one replica": ("fthsdp", 1, "DDP"),
    "fthsdp, two replicas": ("fthsdp", 2, "DDP"),
    "torchft, two replicas": ("torchft", 2, "DDP"),
    "Hugging Face": ("stock", 1, "Hugging Face"),
    "its adapter, one replica": ("adapter", 1, "Hugging Face"),
    "its adapter, two replicas": ("adapter", 2, "Hugging Face"),
}


def command_of(loop: str, replicas: int, torchft_python: str) -> str:
    """Return the shell command that runs one job."""
    python = shlex.quote(torchft_python if loop == "torchft" else sys.executable)
    script = shlex.join([str(RANK), loop])
    if loop == "torchft":
        server = shlex.quote(str(Path(torchft_python).with_name("torchft_lighthouse")))
        start = f"TORCHFT_LIGHTHOUSE=http://{LIGHTHOUSE} {python} {script}"
        return f"{server} --bind {LIGHTHOUSE} --min_replicas 2 & {start} 1 & {start} 0 && wait $!"
    if replicas > 1:
        return f"{python} -m fthsdp launch --replicas {replicas} -- {script}"
    return f"{python} -m torch.distributed.run --master-addr 127.0.0.1 --nproc-per-node 2 {script}"


def run(command: str, settings: dict[str, float]) -> list[list[float]]:
    """Return the seconds of the steps on the fast link and on the slow one. No process outlives the job."""
    box = "unshare --user --map-root-user --net --uts --pid --fork --kill-child --mount-proc".split()
    line = f"hostname localhost && ip link set lo up && {{ {command}; }}; exit"
    variables = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "settings.json").write_text(json.dumps(settings))
        done = subprocess.run(
            [*box, "bash", "-c", line],
            cwd=folder,
            env=variables,
            capture_output=True,
            text=True,
            timeout=300 + 6 * settings["steps"] * settings["step_s"],
        )
        if done.returncode:
            sys.exit(f"{command} has failed:\n{done.stderr[-3000:]}")
        seconds: list[list[float]] = json.loads(Path(folder, "seconds.json").read_text())
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--torchft-python", required=True, type=os.path.abspath, help="one that has torchft")
    parser.add_argument("--step-seconds", type=float, default=5.0)
    parser.add_argument("--steps", type=int, default=3, help="that are timed on each link")
    parser.add_argument("--width", type=int, default=2048)
    parser.add_argument("--page", type=Path, default=Path(__file__).with_suffix(".md"))
    given = parser.parse_args()
    gradient_bytes = 4 * LAYERS * given.width * (given.width + 1)
    # Both directions share the loopback's queue.
    mbit = round(2 * 8e-6 * gradient_bytes / (5 / 6 * 2 / 3 * given.step_seconds))
    settings = {"layers": LAYERS, "width": given.width, "mbit": mbit}
    settings |= {"steps": given.steps, "step_s": given.step_seconds}
    load = os.getloadavg()[0]
    found = {}
    rows = []
    for name, (loop, replicas, stock) in JOBS.items():
        found[name] = run(command_of(loop, replicas, given.torchft_python), settings)
        row = [name]
        for own, other in zip(found[name], found[stock], strict=True):
            row.append(f"{median(own):.2f} ({min(own):.2f} to {max(own):.2f})")
            row.append(f"{median(own) / median(other):.3f} x")
        rows.append(row)
        print(*row, sep=" | ", flush=True)
    facts = (
        f"{date.today()}; {machine()}. {versions(given.torchft_python, 'torchft-nightly')}. Load average at "
        f"the start: {load:.1f}. A step sleeps for {given.step_seconds:g} s and has "
        f"{gradient_bytes / 1e6:.0f} MB of gradients. The slow link has {mbit} Mbit/s. "
        f"A cell has the median and the range of {given.steps} steps."
    )
    table = markdown(["job", "fast link, s", "beside stock", "slow link, s", "beside stock"], rows)
    write_measured(given.page, f"{facts}\n\n{table}")


if __name__ == "__main__":
    main()

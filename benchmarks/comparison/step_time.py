"""Times a step without faults beside stock DDP, FSDP2, the stock Hugging Face Trainer and torchft.

    python -m benchmarks.comparison.step_time                        scripts with ordinary habits
    python -m benchmarks.comparison.step_time --mock-gpu h100        the same, as a dry run predicts them
    python -m benchmarks.comparison.step_time --torchft-python PATH  a bare script, also beside torchft

Measuring needs unshare, ip and tc, and an idle machine. Each job runs in a network namespace of its own.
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
from typing import Any

from benchmarks.pages import machine, markdown, versions, write_measured

RANK = Path(__file__).with_name("step_time_rank.py")
HABITS_RANK = RANK.with_name("step_time_habits.py")
HABITS = ("pretraining", "fine-tuning", "multimodal")
GPUS = 8  # of a replica in a dry run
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
    return launching(script, replicas)


def launching(script: str, replicas: int) -> str:
    """Return the shell command that runs ``script`` in two processes."""
    python = shlex.quote(sys.executable)
    if replicas > 1:
        return f"{python} -m fthsdp launch --replicas {replicas} -- {script}"
    return f"{python} -m torch.distributed.run --master-addr 127.0.0.1 --nproc-per-node 2 {script}"


def run(command: str, settings: dict[str, float]) -> Any:
    """Return what the job has written to ``seconds.json``. No process outlives the job."""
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
        return json.loads(Path(folder, "seconds.json").read_text())


def compared(habits: str, replicas: int, stock: list[float], own: list[float], unit: float) -> list[str]:
    """Return and print a row for two jobs' seconds and bytes. The bytes are shown in ``unit``."""
    row = [habits, str(replicas), f"{stock[0]:.3f}", f"{own[0] / stock[0]:.3f} x"]
    row += [f"{stock[1] / unit:.1f}", f"{own[1] / stock[1]:.3f} x"]
    print(*row, sep=" | ", flush=True)
    return row


def measure_habits(given: argparse.Namespace) -> None:
    """Measure the time and the traffic of a step on CPUs."""
    width = given.width or 896  # three matrices then fill a bucket
    settings = {"layers": 8, "width": width, "rows": 1, "steps": given.steps, "step_s": given.step_seconds}
    parameters = settings["layers"] * 8 * width**2
    # The pretraining's all-reduce takes five sixths of its last backward pass. Both directions share a queue.
    settings["mbit"] = round(2 * 32e-6 * parameters / (5 / 6 / 3 * given.step_seconds))
    load = os.getloadavg()[0]

    def measured(habits: str, loop: str, replicas: int) -> Any:
        script = shlex.join([str(HABITS_RANK), habits, loop, str(replicas)])
        return run(launching(script, 1 if loop == "stock" else replicas), settings)

    rows = []
    for habits in given.habits:
        for replicas in given.replicas:
            if replicas == given.replicas[0] or habits == "multimodal":  # DDP is the same job for both
                stock = measured(habits, "stock", replicas)
            rows.append(compared(habits, replicas, stock, measured(habits, "fthsdp", replicas), 1e6))
    facts = (
        f"{date.today()}; {machine()}. Load average at the start: {load:.1f}. The model has "
        f"{parameters / 1e6:.0f} M parameters, a step sleeps for about {given.step_seconds:g} s, and the "
        f"link has {settings['mbit']} Mbit/s. A cell is the mean of {given.steps} steps."
    )
    table = markdown(["job", "replicas", "stock step, s", "ours", "stock traffic, MB", "ours"], rows)
    write_measured(given.page, f"{facts}\n\n{table}", "habits")


def predict_habits(given: argparse.Namespace) -> None:
    """Predict the time and the peak memory of a step by dry runs."""
    width = given.width or 3072
    settings = {"layers": 12, "width": width, "rows": 16384, "steps": given.steps, "step_s": 0}

    def predicted(habits: str, loop: str, replicas: int) -> list[float]:
        size = [f"--ranks={GPUS * replicas}"]
        if loop != "stock" and replicas > 1:
            size = [f"--ranks={GPUS}", f"--replicas={replicas}"]
        command = [sys.executable, "-m", "fthsdp", "run", f"--mock-gpu={given.mock_gpu}:{GPUS}", "--fold"]
        command += [*size, "--json=found.json", "--", str(HABITS_RANK), habits, loop, str(replicas)]
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "settings.json").write_text(json.dumps(settings))
            done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
            if done.returncode:
                sys.exit(f"{shlex.join(command)} has failed:\n{done.stdout[-1500:]}{done.stderr[-3000:]}")
            found = json.loads(Path(folder, "found.json").read_text())
        return [found["step"]["seconds"], found["memory"]["allocated_bytes"]]

    rows = []
    for habits in given.habits:
        for replicas in given.replicas:
            stock, own = (predicted(habits, loop, replicas) for loop in ("stock", "fthsdp"))
            rows.append(compared(habits, replicas, stock, own, 2**30))
    facts = (
        f"{date.today()}; a replica has {GPUS} mock GPUs of the model {given.mock_gpu}. The model has "
        f"{settings['layers'] * 8 * width**2 / 1e9:.1f} G parameters, and a microbatch about "
        f"{settings['rows']:,} tokens."
    )
    table = markdown(["job", "replicas", "stock step, s", "ours", "stock peak, GiB", "ours"], rows)
    write_measured(given.page, f"{facts}\n\n{table}", "predicted")


def measure_bare(given: argparse.Namespace) -> None:
    """Measure the step of a script without habits, on a fast link and a slow one."""
    given.width = given.width or 2048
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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--mock-gpu", help="the model of GPU for which to predict")
    parser.add_argument("--torchft-python", type=os.path.abspath, help="one that has torchft")
    parser.add_argument("--habits", nargs="+", choices=HABITS, default=HABITS)
    parser.add_argument("--replicas", nargs="+", type=int, choices=(1, 2), default=(1, 2))
    parser.add_argument("--step-seconds", type=float, default=5.0)
    parser.add_argument("--steps", type=int, default=3, help="that are timed on each link")
    parser.add_argument("--width", type=int)
    parser.add_argument("--page", type=Path, default=Path(__file__).with_suffix(".md"))
    given = parser.parse_args()
    if given.torchft_python:
        measure_bare(given)
    elif given.mock_gpu:
        predict_habits(given)
    else:
        measure_habits(given)


if __name__ == "__main__":
    main()

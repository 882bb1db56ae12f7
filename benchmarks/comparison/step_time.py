"""Times a step without faults beside stock DDP, FSDP2 and the stock Hugging Face Trainer.

    python -m benchmarks.comparison.step_time                        scripts with ordinary habits
    python -m benchmarks.comparison.step_time --mock-gpu h100        the same, as a dry run predicts them

Measuring needs unshare, ip and tc, and an idle machine. Each job runs in a network namespace of its own.
"""

import argparse
import json
import os
import shlex
import subprocess
import sys
import tempfile
from datetime import date
from pathlib import Path
from typing import Any

from benchmarks.pages import machine, markdown, write_measured

HABITS_RANK = Path(__file__).with_name("step_time_habits.py")
HABITS = ("pretraining", "fine-tuning", "multimodal")
GPUS = 8  # of a replica in a dry run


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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--mock-gpu", help="the model of GPU for which to predict")
    parser.add_argument("--habits", nargs="+", choices=HABITS, default=HABITS)
    parser.add_argument("--replicas", nargs="+", type=int, choices=(1, 2), default=(1, 2))
    parser.add_argument("--step-seconds", type=float, default=5.0)
    parser.add_argument("--steps", type=int, default=3, help="that are timed")
    parser.add_argument("--width", type=int)
    parser.add_argument("--page", type=Path, default=Path(__file__).with_suffix(".md"))
    given = parser.parse_args()
    if given.mock_gpu:
        predict_habits(given)
    else:
        measure_habits(given)


if __name__ == "__main__":
    main()

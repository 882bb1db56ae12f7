"""Times a training step on mock GPUs, beside torch's own ways to skip the computation.

    python -m benchmarks.rehearsal.speed [--write]

It takes under three minutes. With ``--write`` it also renews the table of ``speed.md``.
"""

import re
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.pages import machine, markdown, write_measured

SCRIPT = Path(__file__).with_name("speed_script.py")
WAYS = {"mock": "mock GPUs", "meta": "meta device", "fake": "fake tensors", "tiny": "tiny real tensors"}
COMPARED = ("mock", "meta")
ONE_RANK, TWO_RANKS = "h100:1", "h100:8 --fold"
TURNS = 3  # A shared machine's speed changes by a factor of two within a minute.


def step_seconds(way: str, gpus: str = ONE_RANK) -> dict[str, float]:
    """Return the CPU time of a step, by model."""
    dry_run = f"-m fthsdp run --mock-gpu {gpus} --memory-gib 500 --".split()
    command = [sys.executable, *(dry_run if way == "mock" else ()), str(SCRIPT), way]
    with tempfile.TemporaryDirectory() as folder:
        ran = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    if ran.returncode:
        sys.exit(ran.stdout + ran.stderr)
    return {model: float(seconds) for model, seconds in re.findall(r"step of (.+): (\S+)", ran.stdout)}


def main() -> None:
    turns = [{way: step_seconds(way) for way in COMPARED} for _ in range(TURNS)]
    seconds = {way: step_seconds(way) for way in WAYS if way not in COMPARED}
    for way in COMPARED:
        seconds[way] = {model: min(turn[way][model] for turn in turns) for model in turns[0][way]}
    with_peer = step_seconds("mock", TWO_RANKS)
    lines = []
    for model, meta in seconds["meta"].items():
        ratios = (f"{mock[model] / meta:.2f}" for mock in (seconds["mock"], with_peer))
        lines.append([model, *(f"{seconds[way][model]:.3f}" for way in WAYS), *ratios])
    headings = ["model", *WAYS.values(), "mock / meta", "with two ranks"]
    text = f"{markdown(headings, lines)}\n\nThis is {machine()}."
    print(text)
    if "--write" in sys.argv:
        write_measured(Path(__file__).with_suffix(".md"), text)


if __name__ == "__main__":
    main()

"""Times a training step on mock GPUs, beside torch's own ways to skip the computation.

    python -m benchmarks.rehearsal.speed [--write]

It takes about two minutes. With ``--write`` it also renews the table of ``speed.md``.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.pages import machine, markdown, write_measured

SCRIPT = Path(__file__).with_name("speed_script.py")
WAYS = {"mock": "mock GPUs", "meta": "meta device", "fake": "fake tensors", "tiny": "tiny real tensors"}
DRY_RUN = "-m fthsdp run --mock-gpu h100:8 --fold --memory-gib 500 --".split()


def step_seconds(way: str) -> dict[str, float]:
    """Return the CPU time of a step, by model."""
    command = [sys.executable, *(DRY_RUN if way == "mock" else ()), str(SCRIPT), way]
    with tempfile.TemporaryDirectory() as folder:
        ran = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    if ran.returncode:
        sys.exit(ran.stdout + ran.stderr)
    return {model: float(seconds) for model, seconds in re.findall(r"step of (.+): (\S+)", ran.stdout)}


def main() -> None:
    seconds = {way: step_seconds(way) for way in WAYS}
    lines = [
        [model, *(f"{seconds[way][model]:.3f}" for way in WAYS), f"{mock / seconds['meta'][model]:.2f}"]
        for model, mock in seconds["mock"].items()
    ]
    text = f"{markdown(['model', *WAYS.values(), 'mock / meta'], lines)}\n\nThis is {machine()}."
    print(text)
    if "--write" in sys.argv:
        write_measured(Path(__file__).with_suffix(".md"), text)


if __name__ == "__main__":
    main()

"""Predicts the share of a step that ``Trainer(offload=True)`` costs, from dry runs on mock GPUs.

    python -m benchmarks.rehearsal.offload

Each recorded step is timed twice: with the mock's link to the host, and with the paper's 1 GB in 60 ms.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from benchmarks.pages import write_measured
from emulator.dry_run.step_time import FILE
from emulator.gpu.timing.costs import costs_of
from emulator.gpu.timing.prediction import typical_steps
from emulator.gpu.timing.recording import read_recordings

HERE = Path(__file__).parent
COSTS = costs_of("h100")
LINKS = {"the mock's": COSTS.rates["host_copy"].bytes_per_s, "the paper's": 1e9 / 0.060}  # bytes a second


class Predicted(NamedTuple):
    seconds: dict[str, float]  # of a step, by link
    peak_gib: float


def predicted(*arguments: str) -> Predicted:
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary) / "run"
        options = f"run --mock-gpu h100:8 --ranks 64 --fold --replicas 1 --folder {folder} --".split()
        command = [sys.executable, "-m", "fthsdp", *options, str(HERE / "offload_script.py"), *arguments]
        if (ran := subprocess.run(command, capture_output=True, text=True, check=False)).returncode:
            sys.exit(ran.stdout + ran.stderr)
        recordings = read_recordings(folder / FILE)
        peak = json.loads((folder / "rehearsal.json").read_text())["memory"]["allocated_bytes"]
    seconds = {}
    for link, rate in LINKS.items():
        rates = COSTS.rates | {"host_copy": replace(COSTS.rates["host_copy"], bytes_per_s=rate)}
        seconds[link] = max(step.seconds for step in typical_steps(recordings, replace(COSTS, rates=rates)))
    return Predicted(seconds, peak / 2**30)


def main() -> None:
    lines = [
        "| microbatches | host link | 1 GB takes | step | with offload | offload's share | memory saved |",
        "|---|---|---|---|---|---|---|",
    ]
    for count in (1, 4):
        print(f"microbatches a step: {count}", flush=True)
        plain, offloaded = (predicted(f"--accumulation={count}", *more) for more in ([], ["--offload"]))
        for link, rate in LINKS.items():
            without_s, with_s = plain.seconds[link], offloaded.seconds[link]
            lines.append(
                f"| {count} | {link} | {1e12 / rate:.0f} ms | {without_s:.3f} s | {with_s:.3f} s "
                f"| {1 - without_s / with_s:.1%} | {plain.peak_gib - offloaded.peak_gib:.2f} GiB |"
            )
    print(*lines, sep="\n")
    write_measured(HERE / "README.md", "\n".join(lines), "offload")


if __name__ == "__main__":
    main()

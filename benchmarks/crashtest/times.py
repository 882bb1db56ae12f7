"""Times the default crash test: until it shows its first finding, and until it ends.

    python -m benchmarks.crashtest.times [--clones CLONES] [JOB ...]

``CLONES`` is as in ``rehearsal/checkouts.py``; without it, only the two toys run. ``mingpt`` needs hydra-core
and boto3, and ``ignite`` needs pytorch-ignite and torchvision. Their data is made up.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import shlex
import shutil
import struct
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

from benchmarks.rehearsal.checkouts import ROOT, check_out

TORCHRUN = "torchrun --standalone --nproc-per-node 2"
MINGPT = (
    "data_config.path=text.txt data_config.block_size=8 data_config.truncate=1 gpt_config.n_layer=1 "
    "gpt_config.n_embd=16 trainer_config.max_epochs=5 trainer_config.batch_size=8 "
    "trainer_config.save_every=2 trainer_config.data_loader_workers=0"
)
# The checkout, and the arguments of fthsdp crashtest.
JOBS = {
    "faulty-toy": ("", f"-- {TORCHRUN} plain.py scheduler"),
    "correct-toy": ("", f"-- {TORCHRUN} plain.py"),
    "mingpt": (
        "pytorch/examples@77f55b9 distributed/minGPT-ddp",
        f"--mock-gpu h100:2 -- {TORCHRUN} distributed/minGPT-ddp/mingpt/main.py {MINGPT}",
    ),
    "ignite": (
        "pytorch/ignite@de08e799c examples/mnist",
        "--resume='--resume_from {file}' -- examples/mnist/mnist_save_resume_engine.py --deterministic "
        "--epochs 3 --batch_size 8 --log_dir logs",
    ),
}


def write_inputs(folder: Path) -> None:
    draw = random.Random(0)
    shutil.copy(ROOT / "tests/conformance/crashtest/scripts/plain.py", folder)
    (folder / "text.txt").write_text("".join(draw.choices("abcdefgh", k=44)))
    (raw := folder / "MNIST/raw").mkdir(parents=True)
    for split in ("train", "t10k"):
        images = struct.pack(">4I", 2051, 32, 28, 28) + draw.randbytes(32 * 784)
        (raw / f"{split}-images-idx3-ubyte").write_bytes(images)
        (raw / f"{split}-labels-idx1-ubyte").write_bytes(struct.pack(">2I", 2049, 32) + bytes(range(8)) * 4)


def cpu_seconds(process: psutil.Process) -> float:
    """Return the CPU time of the test and its fork servers, with all the runs that have ended."""
    return sum(sum(each.cpu_times()[:4]) for each in (process, *process.children()))


def row(name: str, folder: Path) -> str:
    """Test a job, pass its output on to standard error, and return its row of the table."""
    command = [sys.executable, "-m", "fthsdp", "crashtest", *shlex.split(JOBS[name][1])]
    no_cloud = {"AWS_EC2_METADATA_DISABLED": "true", "AWS_ENDPOINT_URL": "http://127.0.0.1:9"}
    began, cpu_s, first, line = time.monotonic(), 0.0, "", ""
    with psutil.Popen(
        command,
        cwd=folder,
        env=os.environ | no_cloud,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as test:
        for line in test.stdout:
            with contextlib.suppress(psutil.Error):
                cpu_s = max(cpu_s, cpu_seconds(test))
            now = f"{time.monotonic() - began:.0f} s ({cpu_s:.0f} s of CPU)"
            print(now, line, end="", file=sys.stderr, flush=True)
            first = first or (now if "replay: " in line else "")
    return f"| {name} | {first or 'none'} | {now} | {line.strip()} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--clones", type=Path)
    parser.add_argument("jobs", nargs="*", metavar="JOB", help=", ".join(JOBS))
    options = parser.parse_args()
    print("| job | first finding | end | result |\n|---|---|---|---|")
    for name in options.jobs or [name for name in JOBS if options.clones or not JOBS[name][0]]:
        with tempfile.TemporaryDirectory() as folder:
            if source := JOBS[name][0]:
                check_out(options.clones, source, Path(folder))
            write_inputs(Path(folder))
            print(row(name, Path(folder)), flush=True)


if __name__ == "__main__":
    main()

"""Large programs under ``fthsdp run``: wall time, CPU time and memory of all processes.

    python -m benchmarks.rehearsal.programs llama moe 98k

The torchtitan cases need torch 2.14. Those of nanoGPT need a checkout of it in $NANOGPT. A case with faults
passes only if every invariant was checked. Arguments that are not cases go to ``fthsdp run``.
"""

from __future__ import annotations

import contextlib
import json
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import psutil

from benchmarks.rehearsal.titan_assets import write_assets
from conformance.checker import check
from conformance.journals.run_log import whole_log

ROOT = Path(__file__).resolve().parents[2]
TITAN = (
    "-m fthsdp.titan --training.steps=22 --training.disable_cuda_graphs --metrics.log_freq=1 "
    "--metrics.no-enable-tensorboard"
)
LLAMA = f"{TITAN} --module llama3 --config llama3_8b"
MOE = f"{TITAN} --module deepseek_v3 --config deepseek_v3_debugmodel --parallelism.expert_parallel_degree=8"
NANOGPT = "--device=cuda --gradient_accumulation_steps=16 --eval_iters=1"
# The invariant "resources" compares five undisturbed steps before the faults with five after recovery.
KILL = [{"kind": "crash", "rank": [1, 5], "step": 6, "phase": "backward"}]
AT_SCALE = [
    {"kind": "crash", "host": [3, 625], "step": 6, "phase": "backward"},
    {"kind": "gpu_lost", "host": [7, 0], "step": 6, "phase": "forward"},
    {"kind": "store_restart", "step": 8, "phase": "commit", "duration": 2},
]
CASES = {
    "llama": ("--replicas 2", LLAMA, KILL),
    "moe": ("--replicas 2 --compute-mib 0.1", MOE, KILL),
    "98k": (
        "--replicas 12 --ranks 8192 --fold",
        f"{LLAMA} --parallelism.data_parallel_replicate_degree=1024",
        AT_SCALE,
    ),
    "nanogpt": (
        "--replicas 2",
        f"{ROOT}/benchmarks/rehearsal/nanogpt_script.py {NANOGPT} --max_iters=30",
        KILL,
    ),
    "transformers": ("--replicas 2", f"{ROOT}/examples/lora.py --steps 30 --length 512 --batch 16", KILL),
    "nanogpt-plain": ("--ranks 16", f"train.py {NANOGPT} --max_iters=3", []),
    "transformers-plain": ("--ranks 16", f"{ROOT}/benchmarks/rehearsal/transformers_script.py", []),
}


def memory_bytes(process: psutil.Process) -> int:
    """Return the memory of a process and its descendants, in which shared pages count once."""
    total = 0
    for member in (process, *process.children(recursive=True)):
        with contextlib.suppress(psutil.Error):
            total += member.memory_full_info().pss
    return total


def measure(name: str, arguments: list[str], folder: Path) -> bool:
    command = [sys.executable, "-c", "from fthsdp.cli import main; main()", *arguments]
    path = os.pathsep.join(sys.path)
    environment = {**os.environ, "HF_DATASETS_CACHE": str(folder / "datasets"), "PYTHONPATH": path}
    began, cpu, peak = time.monotonic(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]), 0
    with subprocess.Popen(command, cwd=folder, env=environment) as job:
        while job.poll() is None:
            peak = max(peak, memory_bytes(psutil.Process(job.pid)))
            with contextlib.suppress(subprocess.TimeoutExpired):
                job.wait(5)
    cpu = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - cpu
    figures = f"{time.monotonic() - began:.0f} s, {cpu:.0f} CPU s, {peak / 2**30:.1f} GiB"
    print(f"== {name}: exit status {job.returncode}, {figures}", flush=True)
    return job.returncode == 0


def copy_nanogpt(folder: Path) -> None:
    """Copy nanoGPT, and give it random tokens as its default dataset."""
    if not (sources := list(Path(os.environ.get("NANOGPT", "nanoGPT")).glob("*.py"))):
        sys.exit("set NANOGPT to a checkout of github.com/karpathy/nanoGPT")
    for source in sources:
        shutil.copy(source, folder)
    (data := folder / "data/openwebtext").mkdir(parents=True)
    for name in ("train.bin", "val.bin"):
        np.random.default_rng(0).integers(50257, size=100_000, dtype=np.uint16).tofile(data / name)


def all_checked(name: str, job: Path) -> bool:
    unchecked = [key for key, found in check(whole_log(job)).invariants.items() if not found.checked]
    print(f"== {name}: invariants that were not checked: {', '.join(unchecked) or 'none'}", flush=True)
    return not unchecked


def run_case(name: str, more: list[str], folder: Path) -> bool:
    options, program, faults = CASES[name]
    if faults:
        (folder / "faults.json").write_text(json.dumps({"schema": 1, "faults": faults}))
        options += " --faults faults.json --folder job"
    if NANOGPT in program:
        copy_nanogpt(folder)
    assets = write_assets(folder / "assets") if program.startswith(TITAN) else []
    arguments = ["run", "--mock-gpu", "h100:8", *options.split(), *more, "--", *program.split(), *assets]
    return measure(name, arguments, folder) and (not faults or all_checked(name, folder / "job"))


def main() -> int:
    more, passed = [word for word in sys.argv[1:] if word not in CASES], True
    for name in [word for word in sys.argv[1:] if word in CASES] or CASES:
        with tempfile.TemporaryDirectory() as folder:
            passed &= run_case(name, more, Path(folder))
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())

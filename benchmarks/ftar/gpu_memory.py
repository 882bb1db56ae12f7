"""Measures the GPU memory that replicas need above plain torch, and the traffic of nccl (gpu_memory.md).

    python -m benchmarks.ftar.gpu_memory [--rows 0 1] [--llama] [--write]

Mock GPUs hand out memory by the rules of torch's allocator. The Trainer, the driver and the all-reduce are
those of a real job.
"""

import argparse
import importlib.metadata
import json
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from functools import cache
from pathlib import Path
from typing import NamedTuple

from benchmarks.pages import machine, markdown, write_measured

ROOT = Path(__file__).resolve().parents[2]
RANK = ROOT / "benchmarks/ftar/gpu_memory_rank.py"
LIMIT_S = 900
FTHSDP = (sys.executable, "-m", "fthsdp")


class Row(NamedTuple):
    """``activations`` is their size over that of the float32 gradients."""

    is_sharded: bool
    activations: int
    sums: str


ROWS = (
    Row(True, 3, "ftar"),
    Row(True, 3, "nccl"),
    Row(False, 3, "ftar"),
    Row(False, 3, "nccl"),
    Row(True, 0, "ftar"),
)
HEADINGS = (
    *("FSDP2", "activations", "all-reduce", "plain"),
    *("above it", "through a kill", "reserved, through a kill", "sent as bfloat16"),
)


@cache
def run(row: Row) -> dict[str, float]:
    """Return the largest value of each note that the job writes, or without ``sums`` the plain loop."""
    script = [
        str(RANK),
        f"--fsdp={row.is_sharded:d}",
        f"--activations={row.activations}",
        f"--sums={row.sums}",
    ]
    command = [*FTHSDP, "launch", "--replicas", "2", "--"] if row.sums else [sys.executable]
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
    largest = defaultdict[str, float](float)
    with tempfile.TemporaryDirectory() as folder:
        environment = os.environ | {"PYTHONPATH": path}
        subprocess.run(
            [*command, *script], cwd=folder, env=environment, check=True, timeout=LIMIT_S, stdout=sys.stderr
        )
        for name, value in map(json.loads, Path(folder, "notes").read_text().splitlines()):
            largest[name] = max(largest[name], value)
    return dict(largest)


def line_of(row: Row) -> list[str]:
    plain, job = run(row._replace(sums="")), run(row)
    above = [job[name] - plain["plain"] for name in ("steps", "kill")]
    figures = [plain["plain"], *above, job["kill, reserved"] - plain["plain, reserved"]]
    names = ["yes" if row.is_sharded else "no", str(4 * row.activations), f"`{row.sums}`"]
    cells = [*names, *(f"{value:.2f}" for value in figures), f"{job['sent']:.2f}" if job["sent"] else ""]
    print(*cells, file=sys.stderr)
    return cells


def llama_gib(sums: str) -> list[float]:
    """Return the allocated and the reserved peak of Llama 3 8B on 8 GPUs, in a dry run of two replicas that
    use ``sums``, or of one."""
    options = ["--mock-gpu", "h100:8", "--fold", "--json", "summary", *(["--replicas", "2"] if sums else [])]
    command = [*FTHSDP, "run", *options, "--", str(ROOT / "examples/llama.py"), "--steps", "2"]
    with tempfile.TemporaryDirectory() as folder:
        environment = os.environ | ({"FTHSDP_SUMS": sums} if sums else {})
        subprocess.run(command, cwd=folder, env=environment, check=True, timeout=LIMIT_S, stdout=sys.stderr)
        memory = json.loads(Path(folder, "summary").read_text())["memory"]
    return [memory[name] / 2**30 for name in ("allocated_bytes", "reserved_bytes")]


def llama() -> str:
    one = llama_gib("")
    lines = [["one replica", *(f"{gib:.2f}" for gib in one)]]
    for sums in ("ftar", "nccl"):
        above = (two - own for two, own in zip(llama_gib(sums), one, strict=True))
        lines.append([f"two with `{sums}`, above that", *(f"{gib:.2f}" for gib in above)])
    return markdown(("job", "allocated, GiB", "reserved, GiB"), lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rows", type=int, nargs="+", default=range(len(ROWS)), choices=range(len(ROWS)))
    parser.add_argument("--llama", action="store_true", help="do dry runs of Llama 3 8B instead")
    parser.add_argument("--write", action="store_true", help="put the result into gpu_memory.md")
    options = parser.parse_args()
    result = llama() if options.llama else markdown(HEADINGS, [line_of(ROWS[row]) for row in options.rows])
    print(text := f"{machine()}.\n\n{result}")
    if options.write:
        torch_version = ".".join(importlib.metadata.version("torch").split(".")[:2])
        marker = f"{'llama' if options.llama else 'layers'} on torch {torch_version}"
        write_measured(Path(__file__).with_suffix(".md"), text, marker)


if __name__ == "__main__":
    main()

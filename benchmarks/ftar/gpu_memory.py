"""Measures a GPU's peak memory in bytes a parameter, for plain FSDP2 and for a job that loses a replica.

    python benchmarks/ftar/gpu_memory.py [--rows 0 1 2]

Mock GPUs hand out memory by the rules of torch's allocator. The Trainer, the driver and FTAR are those of a
real job. Two replicas train 32 layers in mixed precision with AdamW; one is killed in a backward pass and
returns. Activations are negligible, but FSDP's gathered layers and FTAR's slots count.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

WIDTH = 512
LAYERS = 32
PARAMETERS = LAYERS * WIDTH * WIDTH
KILL_STEP = 2
LIMIT_S = 300


class Row(NamedTuple):
    adamw: str
    accumulation: int
    reduce_dtype: str
    batch: str


ROWS = (
    Row("default", 1, "float32", "elastic"),
    Row("fused", 2, "float32", "elastic"),
    Row("fused", 2, "bfloat16", "constant"),
)


def build(row: Row) -> tuple[Any, Any]:
    """Install a mock GPU, and return the sharded model and its optimizer."""
    import torch
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    from emulator.gpu import install
    from emulator.rehearsal.mock_ftar import MockPlatform
    from fthsdp import replica_mesh
    from ftruntime.ftar import backends

    backends.platform = MockPlatform(install("h100:2", compute_bytes=1 << 30))
    mesh = replica_mesh()
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))).cuda()
    policy = MixedPrecisionPolicy(torch.bfloat16, getattr(torch, row.reduce_dtype))
    for module in (*model, model):
        fully_shard(module, mesh=mesh, mp_policy=policy)
    return model, torch.optim.AdamW(model.parameters(), fused=row.adamw == "fused" or None)


def note_peak(folder: Path, column: str) -> None:
    import torch

    with (folder / "peaks").open("a") as peaks:
        print(json.dumps([column, torch.cuda.max_memory_allocated() / PARAMETERS]), file=peaks)
    torch.cuda.reset_peak_memory_stats()


def train_plainly(row: Row, folder: Path) -> None:
    import torch

    model, optimizer = build(row)
    for _ in range(2):
        for _ in range(row.accumulation):
            model(torch.ones(1, WIDTH, device="cuda")).float().square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    note_peak(folder, "plain FSDP2")


def train_rank(row: Row, folder: Path) -> None:
    """Train as one rank of the job, until the killed replica has contributed again."""
    import torch

    from fthsdp import Trainer

    model, optimizer = build(row)
    data = torch.utils.data.DataLoader(torch.ones(1024, WIDTH))
    job = Trainer(
        model, optimizer, data=data, accumulation=row.accumulation, batch=row.batch, save_last=False
    )
    restarted = job.me.life > 0
    for step in job.steps(until=1000):
        if step.number == KILL_STEP and step.first_attempt and not (restarted or step.warm_up):
            note_peak(folder, "steps")
            if job.me.replica == 1:
                model[LAYERS // 2].register_full_backward_hook(
                    lambda *_: os.kill(os.getpid(), signal.SIGKILL)
                )
        for x in step:
            step.backward(model(x).float().square().mean())
        if step.warm_up and not restarted:
            note_peak(folder, "warm-up")
        elif restarted and not step.warm_up:
            job.stop()
        elif job.last_update is not None and job.last_update.replicas == 1:
            time.sleep(1.0)  # leaves the cores to the restart
    note_peak(folder, "returning replica" if restarted else "survivor")


def measure(index: int) -> dict[str, float]:
    """Return the peak of each column for one of ``ROWS``."""
    with tempfile.TemporaryDirectory() as folder:
        script = [str(Path(__file__).resolve()), "--rows", str(index), "--role"]
        launch = [sys.executable, "-m", "fthsdp", "launch", "--replicas", "2", "--"]
        for command in ([sys.executable, *script, "plain"], [*launch, *script, "rank"]):
            subprocess.run(command, cwd=folder, check=True, timeout=LIMIT_S, stdout=sys.stderr)
        peaks = [json.loads(line) for line in Path(folder, "peaks").read_text().splitlines()]
    return {column: max(peak for name, peak in peaks if name == column) for column, _ in peaks}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rows", type=int, nargs="+", default=range(len(ROWS)), choices=range(len(ROWS)))
    parser.add_argument("--role", choices=("plain", "rank"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.role:
        (train_rank if options.role == "rank" else train_plainly)(ROWS[options.rows[0]], Path.cwd())
        return
    columns = ("plain FSDP2", "warm-up", "steps", "survivor", "returning replica")
    print("|", " | ".join((*Row._fields, *columns)), "|")
    for index in options.rows:
        peaks = measure(index)
        cells = (*map(str, ROWS[index]), *(f"{peaks[column]:.1f}" for column in columns))
        print("|", " | ".join(cells), "|", flush=True)


if __name__ == "__main__":
    main()

"""A job of four ranks in which one rank hangs in each life: ``hanging_job.py LAYOUT KIND:RANK ...``.

Life n gets the hang of argument n, and a life without one trains to the end. ``hangs.py`` runs it.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader, Dataset

from fthsdp import Trainer, replica_mesh

WIDTH = 8
HEALTHY_STEPS = 12
STEP_S = 0.3
FOR_EVER_S = 9999
MESHES = {"fsdp": {"dp": 4}, "fsdp+tp": {"dp": 2, "tp": 2}, "fsdp+pp": {"pp": 2, "dp": 2}, "pp": {"pp": 4}}
TIMEOUTS = {"chunk": 3, "round": 12, "seal": 4, "close": 20, "lease": 15, "poll": 3}
armed = ""  # the kind of hang that this rank is to have now


def stuck() -> None:
    time.sleep(FOR_EVER_S)


def deadlocked() -> None:
    lock = threading.Lock()
    lock.acquire()
    lock.acquire()


IN_THE_BODY: dict[str, Callable[[], object]] = {
    "lock": deadlocked,
    "gil": lambda: ctypes.PyDLL(None).sleep(FOR_EVER_S),
    "sigstop": lambda: os.kill(os.getpid(), signal.SIGSTOP),
}


def reach(place: str) -> None:
    if armed == place:
        stuck()


class Samples(Dataset[torch.Tensor]):
    def __len__(self) -> int:
        return 4096

    def __getitem__(self, index: int) -> torch.Tensor:
        reach("loader")
        return torch.full((WIDTH,), index % 7 / 7)


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.up = nn.Linear(WIDTH, WIDTH)
        self.down = nn.Linear(WIDTH, WIDTH)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        reach("forward")
        out = self.down(self.up(rows).tanh())
        if out.requires_grad:
            out.register_hook(lambda gradient: reach("backward"))
        return out


def build(mesh: Any) -> tuple[nn.Module, Any]:
    """Return this rank's part of the model, and the pipeline's schedule if there is one."""
    names = mesh.mesh_dim_names
    stage = mesh["pp"].get_local_rank() if "pp" in names else 0
    model = nn.Sequential()
    for number in range(2):
        block = Block()
        model.add_module(f"block_{stage}_{number}", block)
        if "tp" in names:
            parallelize_module(block, mesh["tp"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
        if "dp" in names:
            fully_shard(block, mesh=mesh["dp"])
    if "dp" in names:
        fully_shard(model, mesh=mesh["dp"])
    if "pp" not in names:
        return model, None
    part = PipelineStage(model, stage, mesh["pp"].size(), torch.device("cpu"), group=mesh["pp"].get_group())
    return model, ScheduleGPipe(part, 4, lambda out, rows: (out - rows).square().sum(), scale_grads=False)


def main(layout: str, hangs: list[str]) -> None:
    global armed
    life = int(os.environ["FTHSDP_LIFE"])
    kind, _, culprit = hangs[life].partition(":") if life < len(hangs) else ("", "", "")
    Path(f"host-{life}-{os.environ['RANK']}").write_text(os.environ["HANGING_HOST"])
    is_culprit = culprit in (os.environ["RANK"], "all")
    if is_culprit and kind.startswith("start-"):
        IN_THE_BODY[kind.removeprefix("start-")]()
    torch.manual_seed(0)
    mesh = replica_mesh(**MESHES[layout])
    model, schedule = build(mesh)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    parts = model if schedule is None else [model]
    options = {"mesh": mesh, "save_last": False, "config": {"timeouts": TIMEOUTS}}
    job = Trainer(parts, optimizer, DataLoader(Samples(), 4), **options)
    for step in job.steps(until=HEALTHY_STEPS + 4):
        if is_culprit and kind == "warm-up":
            armed = "forward"
        elif is_culprit and step.number >= HEALTHY_STEPS:
            armed = kind
        time.sleep(STEP_S)
        for rows in step:
            IN_THE_BODY.get(armed, lambda: None)()
            if schedule is None:
                step.backward((model(rows) - rows).square().mean())
            else:
                losses: list[torch.Tensor] = []
                schedule.step(*([rows] if job.layout.stage == 0 else []), target=rows, losses=losses)
                step.record(sum(losses), weight=rows.numel() if losses else 0)
            if armed != "skip":  # as a script does that logs a metric only at some ranks
                dist.all_reduce(torch.zeros(1))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])

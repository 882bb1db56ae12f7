"""A job of four ranks in which one rank hangs in each life: ``hanging_job.py LAYOUT KIND:RANK ...``.

Each life gets the first hang that has not struck yet, and notes that in a file. ``hangs.py`` runs it.
On the stand-in for CUDA, the kind ``cuda-ERROR-XID-THEN`` breaks the rank's GPU instead.
"""

import ctypes
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader, Dataset

from fthsdp import Trainer, local_device, replica_mesh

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
    "driver": lambda: ctypes.CDLL("libcuda.so.1").block_driver(1_000_000),
}


def break_gpu(error: str, xid: str, then: str) -> None:
    """Give this rank's GPU a sticky error while a collective runs. ``then`` says what the script does."""
    value = torch.zeros(3, device=local_device())
    dist.all_reduce(value)  # no other rank joins it
    fault = ctypes.CDLL("libcuda.so.1").break_gpu
    threading.Timer(random.SystemRandom().uniform(0.1, 0.3), fault, (int(error), int(xid))).start()
    if then == "waits":
        value.tolist()
    stuck()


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
        self.up = nn.Linear(WIDTH, WIDTH, bias=False)
        self.down = nn.Linear(WIDTH, WIDTH, bias=False)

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
        block = Block().to(local_device())
        model.add_module(f"block_{stage}_{number}", block)
        if "tp" in names:
            parallelize_module(block, mesh["tp"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
        if "dp" in names:
            fully_shard(block, mesh=mesh["dp"])
    if "dp" in names:
        fully_shard(model, mesh=mesh["dp"])
    if "pp" not in names:
        return model, None
    rows, out = (
        torch.zeros(1, WIDTH, device=local_device(), requires_grad=wanted) for wanted in (stage > 0, True)
    )
    part = PipelineStage(
        model, stage, mesh["pp"].size(), local_device(), rows, out, group=mesh["pp"].get_group()
    )
    schedule = Schedule1F1B(part, 4, lambda out, rows: (out - rows).square().sum(), scale_grads=False)
    if rows.is_cuda:
        vote_for_known_shapes(part, schedule)
    return model, schedule


def vote_for_known_shapes(part: Any, schedule: Any) -> None:
    """The stages vote on whether all know their shapes, and the stand-in's memory would read as "no"."""
    if vote := getattr(part, "_warmup_backward_result", None):
        part._warmup_backward_result = lambda **given: vote(**given).cpu() + 1
        return
    says_yes = mock.patch.object(torch.Tensor, "item", lambda vote: 1)
    name = "_initialize_pipeline_distributed_state"  # of torch 2.16
    setattr(schedule, name, says_yes(getattr(schedule, name)))


def main(layout: str, hangs: list[str]) -> None:
    global armed
    life = int(os.environ["FTHSDP_LIFE"])
    struck = [int(file.read_text()) for number in range(life) for file in Path().glob(f"struck-{number}")]
    kind, _, culprit = [*hangs, ""][len(struck)].partition(":")
    note = Path(f"struck-{life}")
    Path(f"host-{life}-{os.environ['RANK']}").write_text(os.environ["HANGING_HOST"])
    healthy_steps = 2 if kind.startswith("cuda-") else HEALTHY_STEPS
    is_culprit = culprit in (os.environ["RANK"], "all")
    if is_culprit and kind.startswith("start-"):
        note.write_text("0")
        IN_THE_BODY[kind.removeprefix("start-")]()
    torch.manual_seed(0)
    mesh = replica_mesh(**MESHES[layout])
    model, schedule = build(mesh)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    parts = model if schedule is None else [model]
    options = {"mesh": mesh, "save_last": False, "config": {"timeouts": TIMEOUTS}}
    job = Trainer(parts, optimizer, DataLoader(Samples(), 4), **options)
    # Each life gets further than the last, or the launcher would take the failures for a bug in the script.
    fails_at = max(struck, default=0) + 2
    for count, step in enumerate(job.steps(until=10_000)):
        if is_culprit and kind == "warm-up":
            note.write_text("0")
            armed = "forward"
        elif is_culprit and count >= healthy_steps and step.number >= fails_at and not step.warm_up:
            note.write_text(str(step.number))
            armed = kind
        time.sleep(STEP_S if step.number >= fails_at - healthy_steps else 0)
        for batch in step:
            rows = batch.to(local_device())
            if armed.startswith("cuda-"):
                break_gpu(*armed.split("-")[1:])
            IN_THE_BODY.get(armed, lambda: None)()
            if schedule is None:
                step.backward((model(rows) - rows).square().mean())
            else:
                losses: list[torch.Tensor] = []
                schedule.step(*([rows] if job.layout.stage == 0 else []), target=rows, losses=losses)
                step.record(sum(losses), weight=rows.numel() if losses else 0)
            if armed != "skip":  # as a script does that logs a metric only at some ranks
                dist.all_reduce(torch.zeros(1, device=rows.device))
            if kind == "objects":
                reach("objects")
                dist.all_gather_object([None] * 4, step.number)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])

"""Trains on a mock GPU for ``gpu_memory.py``, and writes bytes a parameter into the file ``notes``."""

import argparse
import json
import os
import signal
import time
from typing import Any

import torch
import torch._dynamo  # here, so that the launcher imports it once for all starts
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from emulator.dry_run.mock_ftar import MockPlatform
from emulator.gpu import install
from fthsdp import Trainer, replica_mesh
from ftruntime.ftar import backends
from ftruntime.ftar.library.collective import Collective
from tests.emulator.gpu.activations import Layer

WIDTH = 512
LAYERS = 32
PARAMETERS = LAYERS * WIDTH * WIDTH
ACCUMULATION = 2
KILL_STEP = 2


def build(row: argparse.Namespace) -> tuple[Any, Any]:
    """Install a mock GPU, and return the model and its optimizer."""
    backends.platform = MockPlatform(install("h100:2", compute_bytes=1 << 30))
    mesh = replica_mesh()
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(Layer(WIDTH, row.activations) for _ in range(LAYERS)))
    for module in (*model, model) if row.fsdp else ():
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    return model, torch.optim.AdamW(model.parameters(), fused=True)


def note(name: str, size_bytes: int) -> None:
    with open("notes", "a") as notes:
        print(json.dumps([name, size_bytes / PARAMETERS]), file=notes)


def note_peaks(name: str) -> None:
    note(name, torch.cuda.max_memory_allocated())
    note(f"{name}, reserved", torch.cuda.max_memory_reserved())


def train_plainly(row: argparse.Namespace) -> None:
    model, optimizer = build(row)
    for _ in range(2):
        for _ in range(ACCUMULATION):
            model(torch.ones(1, WIDTH, device="cuda")).float().square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    note_peaks("plain")


def count_traffic() -> list[int]:
    """Return a list that gets the size of each tensor that this process gives to the collective library."""
    sizes: list[int] = []
    start = Collective._sum

    def counted(collective: Collective, tensor: Any, *rest: Any) -> Any:
        sizes.append(tensor.nbytes)
        return start(collective, tensor, *rest)

    setattr(Collective, "_sum", counted)  # noqa: B010
    return sizes


def train_rank(row: argparse.Namespace) -> None:
    """Train as one rank of the job, until the killed replica has contributed again."""
    model, optimizer = build(row)
    sent = count_traffic()

    def after_update(update: Any) -> None:
        if update.step == KILL_STEP and not restarted:  # the first step has a trial too
            note("sent", sum(sent))
            note_peaks("steps")
        sent.clear()

    data = torch.utils.data.DataLoader(torch.ones(1024, WIDTH))
    config = {"ftar": {"sums": row.sums, "wire_dtype": "bfloat16" if row.sums == "nccl" else "same"}}
    job = Trainer(
        model,
        optimizer,
        data,
        accumulation=ACCUMULATION,
        after_update=after_update,
        config=config,
        save_last=False,
    )
    restarted = job.me.life > 0
    for step in job.steps(until=1000):
        if step.number == KILL_STEP and job.me.replica == 1 and not restarted:
            model[LAYERS // 2].register_full_backward_hook(lambda *_: os.kill(os.getpid(), signal.SIGKILL))
        for x in step:
            step.backward(model(x).float().square().mean())
        if restarted and not step.warm_up:
            job.stop()
        elif job.last_update is not None and job.last_update.replicas == 1:
            time.sleep(3.0)  # leaves the cores to the restart
    note_peaks("kill")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--fsdp", type=int, required=True)
    parser.add_argument("--activations", type=int, required=True)
    parser.add_argument("--sums", help="without it, the loop is plain torch")
    given = parser.parse_args()
    (train_rank if given.sums else train_plainly)(given)

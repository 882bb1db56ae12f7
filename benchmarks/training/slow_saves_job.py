"""The training script of ``slow_saves.py``: one loop with fthsdp or with ``dcp.async_save``, on storage
that takes ``save_s`` for each checkpoint. It prints ``@ STEP`` as it begins a step."""

import os
import signal
import sys
import threading
import time
from typing import Any

import torch
import torch.distributed.checkpoint as dcp

STEP_S = 0.5
STEPS = 1000


def slow_down_storage(save_s: float) -> None:
    fsync = os.fsync

    def slow(descriptor: int) -> None:
        path = os.readlink(f"/proc/self/fd/{descriptor}")
        if "/step-" in path and path.endswith(".distcp"):
            time.sleep(save_s)
        fsync(descriptor)

    vars(os)["fsync"] = slow


def compute(step: int) -> None:
    print("@", step, flush=True)
    time.sleep(STEP_S)


def with_fthsdp(model: torch.nn.Module, optimizer: torch.optim.Optimizer, loader: Any, every: int) -> None:
    import fthsdp

    for step in fthsdp.Trainer(model, optimizer, loader, save_every=every).steps(until=STEPS):
        if not step.warm_up:
            compute(step.number)
        for x in step:
            step.backward(model(x).square().mean())


def plain(model: torch.nn.Module, optimizer: torch.optim.Optimizer, loader: Any, every: int) -> None:
    """Wait for one save before the next, as torch's recipe does, and save once more after SIGTERM."""
    is_preempted = threading.Event()
    signal.signal(signal.SIGTERM, lambda number, frame: is_preempted.set())
    saving: Any = None
    for step, x in enumerate(loader):
        compute(step)
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        if (is_last := is_preempted.is_set()) or (step + 1) % every == 0:
            if saving is not None:
                saving.result()
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
            saving = dcp.async_save(state, checkpoint_id=f"step-{step + 1}", no_dist=True)
        if is_last:
            saving.result()
            return


if __name__ == "__main__":
    slow_down_storage(float(sys.argv[2]))
    torch.manual_seed(0)
    net = torch.nn.Linear(8, 1)
    rows: Any = torch.randn(STEPS, 8)
    train = plain if sys.argv[1] == "plain" else with_fthsdp
    train(net, torch.optim.AdamW(net.parameters()), torch.utils.data.DataLoader(rows), int(sys.argv[3]))

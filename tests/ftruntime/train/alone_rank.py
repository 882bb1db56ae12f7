"""Trains 30 steps with dropout and shuffled data: ``alone_rank.py trainer|plain calm|faults``.

With ``faults``, the last rank is killed in step 13, and all ranks wait for SIGTERM in step 23. The working
directory gets ``starts`` (the step from which each start went on) and ``weights``.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

from fthsdp import Trainer, replica_mesh

STEPS = 30
SAVE_EVERY = 5
KILLED_IN = 13
PREEMPTED_IN = 23


def until(done):
    while not done():
        time.sleep(0.02)


def note_start(step):
    if dist.get_rank() == 0:
        with open("starts", "a") as starts:
            print(step, file=starts)


def suffer(step, is_saved, has_sigterm):
    if sys.argv[2] != "faults":
        return
    if step == KILLED_IN and dist.get_rank() == dist.get_world_size() - 1 and not Path("killed").exists():
        until(is_saved)
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if step == PREEMPTED_IN and not Path("preempted").exists():
        dist.barrier()
        Path("waiting").touch()
        until(has_sigterm)


def converted(model, optimizer, data):
    job = Trainer(model, optimizer, DataLoader(data, 4, shuffle=True), save_every=SAVE_EVERY)
    note_start(job.step)
    for step in job.steps(until=STEPS):
        if not step.warm_up:
            suffer(
                step.number,
                lambda: any(job.me.checkpoints.glob("*/step-10-*/recorded.json")),
                lambda: job.driver._leaving,
            )
        for x in step:
            step.backward(model(x).square().mean())


def plain(model, optimizer, data):
    """The usual loop, with the code that it needs to save and to resume exactly."""

    def state():
        return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))

    first = max((int(file.parent.name) for file in Path().glob("saved/*/.metadata")), default=0)
    if first:
        dcp.load(loaded := state(), checkpoint_id=f"saved/{first}")
        set_state_dict(
            model, optimizer, model_state_dict=loaded["model"], optim_state_dict=loaded["optimizer"]
        )
    note_start(first)
    batches = list(DataLoader(data, 4, sampler=DistributedSampler(data)))
    for step in range(first, STEPS):
        suffer(step, lambda: True, lambda: False)
        torch.manual_seed(1000 * step + dist.get_rank())
        model(batches[step]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if (step + 1) % SAVE_EVERY == 0:
            dcp.save(state(), checkpoint_id=f"saved/{step + 1}")


def main():
    mesh = replica_mesh()
    torch.manual_seed(0)
    model = fully_shard(torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Dropout()), mesh=mesh)
    loop = converted if sys.argv[1] == "trainer" else plain
    loop(model, torch.optim.AdamW(model.parameters()), torch.randn(256, 8))
    weights = model[0].weight.full_tensor().tolist()
    if dist.get_rank() == 0:
        Path("weights").write_text(str(weights))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()

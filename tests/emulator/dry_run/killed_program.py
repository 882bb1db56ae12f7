"""A job for ``fthsdp launch`` on mock GPUs. One of its ranks is killed near the end of a backward pass.

    killed_program.py plain|fsdp float32|bfloat16 small|real

Unlike a dry run, it leaves the runtime and its settings as they are on GPUs. A ``real`` model fills several
buckets of the default size. Each rank writes its samples, updates and last state for ``test_kill.py``.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from emulator import gpu
from emulator.dry_run.mock_ftar import MockPlatform, MockStream
from fthsdp import Trainer, replica_mesh
from ftruntime.ftar import backends
from ftruntime.train.model import bucket_groups

WIDTHS = {"small": {"float32": 192, "bfloat16": 256}, "real": {"float32": 1856, "bfloat16": 2624}}
KILL_STEP, MOST_STEPS = 3, 60
KILLED, RESTARTED = Path("killed"), Path("restarted")


def build_model(dtype, size):
    torch.manual_seed(0)
    width = WIDTHS[size][dtype]
    blocks = (nn.Sequential(nn.Linear(width, width), nn.Tanh()) for _ in range(3))
    return nn.Sequential(nn.Linear(8, width), *blocks, nn.Linear(width, 8)).to(getattr(torch, dtype))


def batch_of(sample):
    """Return one to three rows, so that microbatches have unequal weights."""
    return torch.randn(1 + sample % 3, 8, generator=torch.Generator().manual_seed(sample))


def loss_of(output, rows):
    return (output.float() - rows.flip(1)).square().mean()


def state_of(model, optimizer):
    """Return the weights and both moments, each as one vector."""
    params = list(model.parameters())
    moments = ([optimizer.state[param][name] for param in params] for name in ("exp_avg", "exp_avg_sq"))
    return [torch.cat([_whole(tensor).cpu().flatten() for tensor in kind]) for kind in (params, *moments)]


def _whole(tensor):
    return (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor).detach()


def wait_for(condition, seconds):
    deadline = time.monotonic() + seconds
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.02)
    return condition()


def note(**fields):
    with open("notes.jsonl", "a") as file:
        file.write(json.dumps(fields) + "\n")


def count_all_reduces():
    """Return a list that grows whenever FTAR launches its kernel for a bucket."""
    launches, launch = [], MockStream.launch
    MockStream.launch = lambda *arguments: (launches.append(None), launch(*arguments))[1]
    return launches


def train(model, dtype):
    launches, optimizer = count_all_reduces(), torch.optim.AdamW(model.parameters())
    replica, replicas = int(os.environ["FTHSDP_REPLICA"]), int(os.environ["FTHSDP_REPLICAS"])
    rank, is_restarted = int(os.environ["RANK"]), KILLED.exists()

    def after_update(update):
        note(update=update.step - 1, replicas=update.replicas, loss=update.loss, norm=update.grad_norm)
        if update.step > KILL_STEP + 1 and update.replicas == replicas:
            job.stop()

    def near_the_end_of_backward(_):
        if step.number == KILL_STEP and (replica, rank) == (replicas - 1, 1) and not is_restarted:
            if replicas == 1:
                wait_for(lambda: any(Path().glob("job/checkpoints/*/step-2-*/recorded.json")), 30)
            else:
                note(has_overlapped=wait_for(lambda: bool(launches), 10))
            KILLED.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    saves = {"save_every": 2} if replicas == 1 else {}  # or it would begin anew
    job = Trainer(model, optimizer, DataLoader(range(10_000)), after_update=after_update, **saves)
    for step in job.steps(MOST_STEPS):
        if is_restarted:
            RESTARTED.touch()
        elif step.number > KILL_STEP:
            wait_for(RESTARTED.exists, 10)
            time.sleep(1)  # the restarted replica needs the cores
        launches.clear()
        for sample in step:
            rows = batch_of(int(sample)).cuda()
            inputs = rows.to(getattr(torch, dtype), copy=True).requires_grad_()
            inputs.register_hook(near_the_end_of_backward)
            step.backward(loss_of(model(inputs), rows), len(rows))
            if not step.warm_up:
                note(step=step.number, replica=replica, rank=rank, sample=int(sample), again=is_restarted)
    torch.save(state_of(model, optimizer), f"state-{replica}-{rank}.pt")


def main(layout, dtype, size):
    machine = gpu.install("h100:4", compute_bytes=1 << 62, order_seed=1)
    machine.on_finding = lambda text: note(finding=text)
    backends.platform = MockPlatform(machine)
    if size == "small":
        bucket_groups.PLAIN_BYTES = 160 << 10
    mesh = replica_mesh()
    model = build_model(dtype, size).cuda()
    if layout == "fsdp":
        for module in (*model[1:-1], model):
            fully_shard(module, mesh=mesh)
    train(model, dtype)


if __name__ == "__main__":
    main(*sys.argv[1:])

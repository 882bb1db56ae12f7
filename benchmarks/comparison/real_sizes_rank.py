"""The training script of ``real_sizes.py``: ``real_sizes_rank.py MODE TENSORS [FOLDER]``.

Its model has as many tensors as a large Llama, under FSDP with fused AdamW and clipping. They are tiny, so
that only the host's work is measured, which does not depend on their size.

    update  the Trainer's steps alternate with plain ones on a second model; prints the host time of both
    make    prints the processor time of the Trainer's constructor
    return  trains for ever, and reports its gradients and commits to FOLDER
    cold    trains one step without fthsdp
    idle    prints what FTAR's threads use while the loop's body sleeps
"""

import json
import os
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.utils import clip_grads_with_norm_, get_total_norm  # the guards replace them only in torch

MAX_NORM = 1e-3  # so that every step clips
STEPS = 16
UNTIMED_STEPS = 4
IDLE_S = 3.0


def model_of(tensors: int, mesh: DeviceMesh) -> tuple[nn.Module, torch.optim.Optimizer]:
    """Return a model with nine tensors in each block, and the others outside the blocks."""
    torch.manual_seed(0)
    layers = [nn.Linear(8, 8, bias=False, device=mesh.device_type) for _ in range(tensors)]
    for layer in layers:
        nn.init.orthogonal_(layer.weight)  # or gradients would vanish
    blocks = [nn.Sequential(*layers[at : at + 9]) for at in range(0, tensors - 8, 9)]
    model = nn.Sequential(*blocks, *layers[9 * len(blocks) :])
    for module in (*blocks, model):
        fully_shard(module, mesh=mesh)
    return model, torch.optim.AdamW(model.parameters(), lr=1e-5, fused=True)


def plain_update(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    params = list(model.parameters())
    clip_grads_with_norm_(params, MAX_NORM, get_total_norm([param.grad for param in params]))
    optimizer.step()
    optimizer.zero_grad()


def batch() -> torch.Tensor:
    return torch.randn(2, 8)


def trainer_of(tensors: int, **more: Any) -> tuple[Any, nn.Module, float]:
    """Return a Trainer, its model, and the processor seconds of its constructor."""
    from fthsdp import RandomBatches, Trainer, replica_mesh

    model, optimizer = model_of(tensors, replica_mesh())
    began_s = time.process_time()
    job = Trainer(model, optimizer, data=RandomBatches(batch, 1), max_norm=MAX_NORM, save_last=False, **more)
    return job, model, time.process_time() - began_s


def update(tensors: int) -> dict[str, float]:
    from fthsdp import replica_mesh

    job, model, _ = trainer_of(tensors, may_reset=["plain", "optimizer"])  # they are only timed
    plain, optimizer = model_of(tensors, replica_mesh())
    ours: list[float] = []
    theirs: list[float] = []
    passed: list[float] = []

    def note_end_of_backward(module: nn.Module, arguments: Any) -> None:
        engine = torch.autograd.Variable._execution_engine
        hook = lambda gradient: engine.queue_callback(lambda: passed.append(time.thread_time()))  # noqa: E731
        arguments[0].requires_grad_().register_hook(hook)

    model.register_forward_pre_hook(note_end_of_backward, prepend=True)
    for step in job.steps(until=STEPS):
        for inputs in step:
            ours += [time.thread_time() - passed[-1]] if passed else []
            plain(inputs.detach()).square().mean().backward()
            began_s = time.thread_time()
            plain_update(plain, optimizer)
            theirs.append(time.thread_time() - began_s)
            step.backward(model(inputs).square().mean())
    return {
        "ours": statistics.median(ours[UNTIMED_STEPS:]),
        "plain": statistics.median(theirs[UNTIMED_STEPS:]),
    }


def make(tensors: int) -> dict[str, float]:
    trainer_of(9)  # for the imports
    return {"seconds": trainer_of(tensors)[2]}


def come_back(tensors: int) -> None:
    def report(what: str, step: int, members: int = 0) -> None:
        name = f"{os.environ['FTHSDP_REPLICA']}-{os.environ['FTHSDP_LIFE']}.report"
        with Path(sys.argv[3], name).open("a") as file:
            print(json.dumps([time.monotonic(), what, step, members, os.getpid()]), file=file)

    job, model, _ = trainer_of(tensors, after_update=lambda done: report("commit", done.step, done.replicas))
    for step in job.steps(until=10**6):
        for inputs in step:
            step.backward(model(inputs).square().mean())
            if not step.warm_up:
                report("gradient", step.number)


def cold(tensors: int) -> None:
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    model, optimizer = model_of(tensors, init_device_mesh("cpu", (1,)))
    model(batch()).square().mean().backward()
    plain_update(model, optimizer)
    os._exit(0)  # a return does not include an exit either


def use_of_threads() -> tuple[float, int]:
    """Return the processor seconds and the wake-ups of all threads but the calling one so far."""
    others = [task for task in Path("/proc/self/task").iterdir() if task.name != str(os.getpid())]
    counts = [(task / "schedstat").read_text().split() for task in others]
    return sum(int(count[0]) for count in counts) / 1e9, sum(int(count[2]) for count in counts)


def idle(tensors: int) -> dict[str, float]:
    job, model, _ = trainer_of(tensors)
    found = {}
    for step in job.steps(until=4):
        for inputs in step:
            if step.number == 2:
                before = use_of_threads()
                time.sleep(IDLE_S)
                after = use_of_threads()
                found = {"seconds": (after[0] - before[0]) / IDLE_S, "wakes": (after[1] - before[1]) / IDLE_S}
            step.backward(model(inputs).square().mean())
    return found


if __name__ == "__main__":
    modes = {"update": update, "make": make, "return": come_back, "cold": cold, "idle": idle}
    print("measured", json.dumps(modes[sys.argv[1]](int(sys.argv[2]))), flush=True)

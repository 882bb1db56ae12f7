"""Counts the buckets that leave early on a GPU, and the copies of the gradients at its peak of memory."""

import gc
import json

import torch
from torch import nn
from torch.utils.data import DataLoader

from fthsdp import Trainer, replica_mesh
from ftruntime.train.loop._pass_memory import RESERVE

WIDTH = 4096
BUCKET_BYTES = 4 * WIDTH**2


def train(name):
    dtype = torch.bfloat16 if name in ("bfloat16", "mixed") else torch.float32
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, False, "cuda", dtype) for _ in range(6)))
    for layer in model if name == "mixed" else ():
        layer.scale = nn.Parameter(torch.ones(WIDTH, device="cuda"))
        layer.register_forward_hook(lambda layer, inputs, x: x * layer.scale.to(dtype))
    job = Trainer(model, torch.optim.SGD(model.parameters()), DataLoader(range(99)), job=name.split()[0])
    model(torch.ones(8, WIDTH, device="cuda", dtype=dtype)).sum().backward()  # for cuBLAS's workspaces
    model.zero_grad()
    gc.collect()
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    before, early = torch.cuda.memory_allocated(), []
    if "full" in name:
        usable = torch.cuda.mem_get_info()[0] + torch.cuda.memory_reserved()
        room = (2.5 if "nearly" in name else 0.5) * BUCKET_BYTES
        torch.empty(int((1 - RESERVE) * usable - before - room) // 4, device="cuda")
        torch.cuda.empty_cache()
    for step in job.steps(3):
        for _ in step:
            rows = 512 if name == "longer batch" and step.number and job.me.position == 1 else 8
            step.backward(model(torch.ones(rows, WIDTH, device="cuda", dtype=dtype)).mean())
        if name == "evaluation":
            step.due(2)
        if not step.warm_up:
            early.append(len(job._body.gradients._early))
    copies = (torch.cuda.max_memory_allocated() - before) / sum(p.nbytes for p in model.parameters())
    return {"name": name, "early": early, "copies": copies}


if __name__ == "__main__":
    replica_mesh()
    gc.freeze()  # each Trainer searches the heap
    for name in ("float32", "bfloat16", "mixed", "longer batch", "evaluation", "nearly full GPU", "full GPU"):
        with open("counts.jsonl", "a") as file:
            print(json.dumps(train(name)), file=file)

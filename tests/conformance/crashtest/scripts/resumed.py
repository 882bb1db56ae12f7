"""A plain loop under autocast that saves after every second step. Arguments name what it saves rounded."""

import copy
import os
import sys

import torch
import torch.distributed as dist
from torch import nn

ROUNDED = sys.argv[1:]


def saved(name, content):
    def rounded(value):
        return value.bfloat16().float() if torch.is_tensor(value) and value.is_floating_point() else value

    return torch.utils._pytree.tree_map(rounded, content) if name in ROUNDED else content


dist.init_process_group("gloo")
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(16, 16), nn.BatchNorm1d(16), nn.Linear(16, 16))
average = copy.deepcopy(model[0]).requires_grad_(False)
optimizer, start = torch.optim.AdamW(model.parameters(), lr=0.02), 0
parts = {"model": model, "optimizer": optimizer, "average": average}
if os.path.exists("ckpt.pt"):
    checkpoint = torch.load("ckpt.pt")
    start = checkpoint["step"]
    for name, part in parts.items():
        part.load_state_dict(checkpoint[name])
wrapped = nn.parallel.DistributedDataParallel(model)
for step in range(start, 8):
    x = torch.randn(8, 16, generator=torch.Generator().manual_seed(100 * step + dist.get_rank()))
    with torch.autocast("cpu", torch.bfloat16):
        loss = (wrapped(x) - x).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    with torch.no_grad():
        model[2].weight.clamp_(-0.2, 0.2)  # so the saved weights are not those that the update has left
        average.weight.lerp_(model[0].weight, 0.1)
    if step % 2 == 1 and dist.get_rank() == 0:
        states = {name: saved(name, part.state_dict()) for name, part in parts.items()}
        torch.save({"step": step + 1, **states}, "ckpt.tmp")
        os.replace("ckpt.tmp", "ckpt.pt")
    dist.barrier()
dist.destroy_process_group()

"""Trains on inputs of uneven length with DDP. With an argument, it forgets to select its GPU."""

import sys

import torch
import torch.distributed as dist

if sys.argv[1:]:
    dist.init_process_group("nccl")
else:
    dist.init_device_mesh("cuda", (2,))
rank = dist.get_rank()
ballast = torch.empty(60 << 30, dtype=torch.uint8, device="cuda")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4, device="cuda"))
with model.join(divide_by_initial_world_size=False):
    for _ in range(2 + rank):
        model.zero_grad()
        model(torch.ones(2, 4, device="cuda")).sum().backward()
        assert model.module.bias.grad.tolist() == [2] * 4
sys.stdout.write(f"rank {rank} is done on {ballast.device}\n")
dist.destroy_process_group()

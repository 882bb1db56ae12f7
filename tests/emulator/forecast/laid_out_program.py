"""Trains four layers: ``python laid_out_program.py WIDTH FROZEN dp_replicate=2 dp_shard=4 tp=1``."""

import sys

import torch
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader

from fthsdp import Trainer, local_device, replica_mesh

width, frozen = map(int, sys.argv[1:3])
dims = {name: int(size) for name, size in (word.split("=") for word in sys.argv[3:])}
torch.manual_seed(0)
with torch.device("meta"):  # or the whole model would set the peak at any size
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width, bias=False) for _ in range(4)))
model[:frozen].requires_grad_(False)
if dims["tp"] > 1 or dims["dp_shard"] > 1:
    mesh = replica_mesh(**dims)
if dims["tp"] > 1:
    parallelize_module(model, mesh["tp"], {"[02]": ColwiseParallel(), "[13]": RowwiseParallel()})
if dims["dp_shard"] > 1:
    for module in (*model, model):
        fully_shard(
            module, mesh=mesh["dp_replicate", "dp_shard"] if dims["dp_replicate"] > 1 else mesh["dp_shard"]
        )
for layer in model.to_empty(device=local_device()):
    layer.reset_parameters()
optimizer = torch.optim.AdamW(each for each in model.parameters() if each.requires_grad)
job = Trainer(model, optimizer, DataLoader(torch.randn(2048, 1), batch_size=2), save_every=2)
for step in job.steps(until=4):
    for x in step:
        step.backward(model(x.to(local_device()).expand(-1, width)).square().mean())

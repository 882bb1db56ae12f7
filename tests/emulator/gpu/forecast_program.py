"""A Trainer with a constant batch and large activations: ``forecast_program.py STEPS``."""

import sys

import torch
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from fthsdp import Trainer, replica_mesh

mesh = replica_mesh()
torch.manual_seed(0)
with torch.device("cuda"):
    model = torch.nn.Sequential(torch.nn.Embedding(8, 4096), *(torch.nn.Linear(4096, 4096) for _ in range(4)))
fully_shard(model, mesh=mesh)
data = DataLoader(torch.zeros(1 << 14, 1, dtype=torch.int64))
job = Trainer(model, torch.optim.AdamW(model.parameters()), data, batch="constant", save_every=4)
for step in job.steps(until=int(sys.argv[1])):
    for x in step:
        step.backward(model(x.expand(1, 32768)).square().mean())

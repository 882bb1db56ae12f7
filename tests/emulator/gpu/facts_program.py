"""A Trainer with a stream that has no state, and an evaluation: ``facts_program.py LAYOUT STEPS``.

It has 3 x 1,000 x 1,000 parameters, of which a third is frozen.
"""

import itertools
import sys
import time

import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader, IterableDataset

from fthsdp import Trainer, replica_mesh

layout, steps = sys.argv[1], int(sys.argv[2])
mesh = replica_mesh()
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(1000, 1000, bias=False, device="cuda") for _ in range(3)))
model[2].requires_grad_(False)
part = mesh.get_rank()
if layout == "hsdp":
    fully_shard(model, mesh=init_device_mesh("cuda", (4, 8), mesh_dim_names=("dp_replicate", "dp_shard")))
elif layout == "tp":  # ranks 0, 1 and 8 train the same samples
    mesh, part = init_device_mesh("cuda", (2, 10), mesh_dim_names=("dp", "tp")), part // 10
    parallelize_module(model, mesh["tp"], {"0": ColwiseParallel(), "1": RowwiseParallel()})


class Share(IterableDataset):
    def __iter__(self):
        for row in itertools.count():
            time.sleep(0.002)
            yield torch.tensor([float(part), float(row)])


optimizer = torch.optim.AdamW(model[:2].parameters(), foreach=False)
job = Trainer(model, optimizer, DataLoader(Share(), batch_size=2))
for step in job.steps(until=steps):
    if step.due(every=500):
        with job.pause(), torch.no_grad():
            square = torch.empty(16384, 16384, device="cuda", dtype=torch.bfloat16)
            for _ in range(100):
                square @ square
            del square
    if step.number and step.due(every=700):
        print("never")
    for x in step:
        step.backward(model(x.repeat(1, 500)).mean())
print("the loop has ended")

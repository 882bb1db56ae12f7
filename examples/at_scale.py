"""A small sharded model for a run with thousands of ranks (docs/dry-runs.md). It uses a GPU if there is one.

fthsdp run --mock-gpu h100:8 --replicas 2 --ranks 1024 --random-faults 2 -- examples/at_scale.py
"""

import argparse

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from fthsdp import Trainer, replica_mesh

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, default=8)
args = parser.parse_args()

mesh = replica_mesh()
torch.manual_seed(0)
# A dry run tests only what the script uses. This one has buffers, a loader's worker and state of its own.
layers = nn.Sequential(nn.BatchNorm1d(8, affine=False), nn.Linear(8, 2 * mesh.size()))
model = fully_shard(layers.to(mesh.device_type), mesh=mesh)
rows = torch.randn(1 << 18, 8)
# Unless it is forked, a worker runs this script again.
loader = DataLoader(rows, batch_size=2, shuffle=True, num_workers=1, multiprocessing_context="fork")
seen = {"samples": 0}


def count(update):
    seen["samples"] += update.samples


job = Trainer(
    model,
    torch.optim.AdamW(model.parameters()),
    data=loader,
    state={"seen": seen},
    after_update=count,
    max_norm=1.0,
    save_every=3,
    audit=True,
    config={"max_stream_lag": 1},  # so that survivors take over a lost replica's data at any job size
)
for step in job.steps(until=args.steps):
    for x in step:
        step.backward(model(x).square().mean())

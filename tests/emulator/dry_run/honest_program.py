"""A sound script with the habits that its arguments name, in which a dry run must find no fault."""

import sys

import torch
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, IterableDataset

from fthsdp import Sharded, Trainer, replica_mesh

WORDS = sys.argv[1:]
STEPS, SKIPPED = 8, 2


class Rows(IterableDataset):
    def __init__(self, shard):
        self.shard = shard

    def __iter__(self):
        return iter(torch.randn(256, 8, generator=torch.Generator().manual_seed(self.shard)))


mesh = replica_mesh()
torch.manual_seed(0)
model = fully_shard(torch.nn.Linear(8, 2 * mesh.size()).to(mesh.device_type), mesh=mesh)
data = DataLoader(torch.randn(1 << 12, 8), batch_size=2, shuffle=True)
if "stream" in WORDS:
    data = Sharded(lambda shard, shards: DataLoader(Rows(shard), batch_size=2), batch_size=2)
job = Trainer(
    model,
    torch.optim.AdamW(model.parameters()),
    data,
    batch="constant" if "constant" in WORDS else "elastic",
    config={"ftar": {"wire_dtype": "bfloat16" if "bfloat16" in WORDS else "same"}},
    save_every=3,
)
for step in job.steps(until=STEPS):
    for x in step:
        factor = float("nan") if "skips" in WORDS and step.number == SKIPPED else 1.0
        step.backward(factor * model(x).square().mean())

"""A correct script of float32 weights with a constant batch. Its first argument says where numbers are
rounded to 16 bits. Further ones plant a bug in a replica that takes over the samples of another."""

import sys

import torch
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader

from fthsdp import Trainer

WHERE, *BUGS = sys.argv[1:]


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        # Over 64 KiB, or the all-reduce would not round it.
        self.layers = nn.Sequential(nn.Linear(256, 512, False), nn.Tanh(), nn.Linear(512, 256, False))

    def forward(self, x):
        with torch.autocast("cpu", enabled=WHERE == "inside"):
            return self.layers(x).float()


torch.manual_seed(0)
model = Model()
if WHERE == "reduce":
    torch.distributed.init_process_group("gloo")
    fully_shard(model, mp_policy=MixedPrecisionPolicy(reduce_dtype=torch.bfloat16))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
loader = DataLoader(torch.randn(1024, 256), batch_size=8, shuffle=True)
config = {"ftar": {"sums": "nccl", "wire_dtype": "bfloat16" if WHERE == "wire" else "same"}}
job = Trainer(model, optimizer, loader, save_every=4, batch="constant", config=config)
for step in job.steps(until=12):
    for number, x in enumerate(step):
        weights = torch.ones(len(x), 1)
        if number and "lost" in BUGS:
            weights[0] = 0
        if number and "doubled" in BUGS:
            x = torch.cat([x[:-1], x[:1]])
        step.backward((weights * (model(x) - x).square()).mean())

"""Replica 1 has room for fewer early buckets. In one step, all bodies outlast ``timeouts.chunk``."""

import os
import time

import torch

from fthsdp import Trainer, local_device
from ftruntime.ftar.library import collective
from ftruntime.train.loop._pass_memory import PassMemory
from ftruntime.train.model import bucket_groups

LAYERS, WIDTH, CHUNK_S = 4, 1 << 17, 4
replica = int(os.environ["FTHSDP_REPLICA"])
events, rounds = [], []


class Layer(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.empty(WIDTH, device=local_device()))

    def forward(self, x):
        return self.weight * x


def sum_buckets(self, wanted, device, plain=collective.Collective._sum_buckets):
    events.append(wanted.events)
    try:
        plain(self, wanted, device)
    except collective.Failure as error:
        print(f"replica {replica} fails: {error}", flush=True)
        raise


def new_works(plain=collective.Works):
    rounds.append(plain())
    return rounds[-1]


collective.Collective._sum_buckets, collective.Works = sum_buckets, new_works
bucket_groups.PLAIN_BYTES = 4 * WIDTH
if replica == 1:
    PassMemory.free_bytes = lambda self: 12 * WIDTH  # a bucket and its sums take 8 bytes an element
model = torch.nn.Sequential(*(Layer() for _ in range(LAYERS)))
settings = {"timeouts": {"start_grace": 300, "chunk": CHUNK_S}, "stragglers": "ignore"}
data = torch.utils.data.DataLoader(torch.ones(64, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in Trainer(model, optimizer, data=data, config=settings).steps(until=6):
    for x in step:
        step.backward(model(x.to(local_device())).mean())
    if step.number == 4 and step.first_attempt:
        time.sleep(CHUNK_S)
        print(f"replica {replica} has started {rounds[-1].started} of {len(events[-1])}", flush=True)
        time.sleep(CHUNK_S)

"""Trains on a stream of numbers, each with a weight of its own, and prints at the end which were trained."""

import json
import os
import time

import torch
from torch.utils.data import DataLoader, IterableDataset

from fthsdp import Sharded, Trainer

ROWS = 40_000


def tell(line):
    os.write(1, f"{line}\n".encode())


class Numbers(IterableDataset):
    def __init__(self, shard, shards):
        self.rows, self.first, self.given = range(shard, ROWS, shards), 0, 0

    def __iter__(self):
        self.given, self.first = self.first, 0
        for row in self.rows[self.given :]:
            self.given += 1
            yield row

    def state_dict(self):
        return {"given": self.given}

    def load_state_dict(self, state):
        tell(f"{os.environ['FTHSDP_HOST']} seeks row {state['given']}")
        self.first = self.given = state["given"]


model = torch.nn.Embedding.from_pretrained(torch.zeros(ROWS, 1), freeze=False)
model.seen = torch.nn.Buffer(torch.zeros(ROWS))
data = Sharded(lambda *shard: DataLoader(Numbers(*shard), 2), 2, bookmark_every=5)
job = Trainer(model, torch.optim.SGD(model.parameters(), 1.0), data, buffers={"seen": "sum"})
for step in job.steps(until=ROWS // 8):
    time.sleep(1)
    for rows in step:
        model.seen[rows] += 1
        step.backward(model(rows).mean())
if job.is_main:
    counted = torch.arange(ROWS).repeat_interleave(model.seen.long())
    tell(f"trained {json.dumps([counted.tolist(), model.weight.nonzero()[:, 0].tolist()])}")

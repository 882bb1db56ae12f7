"""A job on shards whose first rows are slow to read again. Its last replica is killed, and returns once a
survivor has trained its shard. Each weight counts how often its row was trained."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, IterableDataset

from fthsdp import Sharded, Trainer

OLD_ROWS, SHARD_ROWS = 40, 5000
KILLED, TAKEN = Path("killed"), Path("taken")
os.environ["FTHSDP_HANG_SECONDS"] = "8"  # less than a seek takes


class Stream(IterableDataset):
    def __init__(self, shard):
        self.first = shard * SHARD_ROWS

    def __iter__(self):
        for row in range(SHARD_ROWS):
            time.sleep(0.3 * (0 < row < OLD_ROWS and KILLED.exists()))
            yield self.first + row


while KILLED.exists() and not TAKEN.exists():
    time.sleep(0.1)
model = torch.nn.Embedding.from_pretrained(torch.zeros(4 * SHARD_ROWS, 1), freeze=False)
optimizer = torch.optim.SGD(model.parameters(), 1)
job = Trainer(
    model,
    optimizer,
    Sharded(lambda shard, shards: DataLoader(Stream(shard)), 1),
    batch=sys.argv[1],
    before_update=lambda update: model.weight.grad.mul_(update.weight),
    config={"max_stream_lag": 4},
)
me = job.me
for step in job.steps(until=SHARD_ROWS):
    if me.life:
        job.stop()
    for rows in step:
        if me.replica == me.replicas - 1 and rows % SHARD_ROWS > OLD_ROWS + 2 and not me.life:
            KILLED.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if rows // SHARD_ROWS // me.ranks > me.replica and KILLED.exists():
            TAKEN.touch()
        step.backward(-model(rows).mean())
    time.sleep(0.1 * KILLED.exists())
counts = model.weight.view(4, -1).round().int().tolist()
Path(f"result-{me.replica}-{me.position}.json").write_text(json.dumps([me.life, counts]))

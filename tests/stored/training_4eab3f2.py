"""The training script of the jobs that release 4eab3f2 stored: ``training_4eab3f2.py KIND STEPS FOLDER``.

It uses only what the manual of that release describes, so every later release must run it. A step needs both
replicas, which makes the result independent of timing.

    indexed   a shuffling DataLoader, BatchNorm buffers, a scheduler, and ``state=`` with an object and a dict
    iterable  ``Sharded`` data whose position is saved in bookmarks
    shrunk    FSDP on two ranks, of which replica 1 loses one for good
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

from fthsdp import Sharded, Trainer, replica_mesh

WIDTH = 4
BATCH = 4
BATCHES_IN_A_SHARD = 7
GPU_LOST_AT_STEP = 3


def sample(index):
    return torch.tensor([(31 * index + 7 * column * column) % 101 for column in range(WIDTH)]) / 101


class Shard:
    """An iterable with an exact ``state_dict``. It leaves a file in ``folder`` when its state is loaded."""

    def __init__(self, shard, shards, folder):
        self.shard = shard
        self.shards = shards
        self.folder = folder
        self.position = 0

    def __iter__(self):
        while self.position < BATCHES_IN_A_SHARD:
            first = (self.position * self.shards + self.shard) * BATCH
            self.position += 1
            yield torch.stack([sample(first + row) for row in range(BATCH)])

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]
        (self.folder / f"bookmark-loaded-{self.shard}").touch()


def make_job(kind, folder):
    """Return the Trainer, the model, and what the Trainer got as ``state=``."""
    torch.manual_seed(0)
    middle = nn.BatchNorm1d(WIDTH) if kind == "indexed" else nn.Tanh()
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH, bias=False), middle, nn.Linear(WIDTH, WIDTH))
    if kind == "shrunk":
        fully_shard(model, mesh=replica_mesh())
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    options = {"data": DataLoader([sample(index) for index in range(56)], BATCH, shuffle=True)}
    state = {}
    if kind == "iterable":
        options["data"] = Sharded(lambda shard, shards: Shard(shard, shards, folder), BATCH, bookmark_every=3)
    if kind == "indexed":
        state = {"average": AveragedModel(model), "totals": {"samples": 0, "loss": 0.0}}

        def after_update(update):
            state["average"].update_parameters(model)
            state["totals"]["samples"] += update.samples
            state["totals"]["loss"] += update.loss

        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.5)
        options |= {"state": state, "after_update": after_update, "scheduler": scheduler, "max_norm": 0.5}
    config = {"min_replicas": 2, "checkpoints_kept": 1}
    job = Trainer(model, optimizer, accumulation=2, save_every=4, audit=True, config=config, **options)
    return job, model, state


def save(job, model, state, file):
    """Write model and ``state`` as flat lists of numbers. All ranks of replica 0 must call it."""
    values = dict(model.state_dict())
    for name, entry in state.items():
        items = entry if isinstance(entry, dict) else entry.state_dict()
        values |= {f"{name}.{key}": value for key, value in items.items()}
    lists = {}
    for name, value in values.items():
        whole = value.full_tensor() if isinstance(value, DTensor) else value
        lists[name] = whole.flatten().tolist() if torch.is_tensor(whole) else [whole]
    if job.me.position == 0:
        file.write_text(json.dumps(lists))


def lose_gpu(folder):
    """End this process as a failing GPU would, and record the fault for ``fthsdp check``."""
    fault = ["fault", time.monotonic(), {"kind": "crash", "rank": [1, 1]}]
    (folder / "faults.jsonl").write_text(json.dumps(fault) + "\n")
    os.kill(os.getpid(), signal.SIGKILL)


def main(kind, steps, folder):
    torch.set_num_threads(1)
    job, model, state = make_job(kind, folder)
    (folder / f"ranks-{job.me.replica}.txt").write_text(os.environ["WORLD_SIZE"])
    begun = False
    for step in job.steps(until=steps):
        if job.me.replica == 0 and not begun and not step.warm_up:
            save(job, model, state, folder / f"begin-{step.number}.json")
            begun = True
        if (job.me.replica, job.me.position, step.number) == (1, 1, GPU_LOST_AT_STEP):
            lose_gpu(folder)
        for rows in step:
            step.backward((model(rows) - rows.flip(1)).square().mean())
    if job.me.replica == 0:
        save(job, model, state, folder / f"end-{job.step}.json")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]))

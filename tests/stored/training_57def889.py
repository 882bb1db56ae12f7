"""The training script of the jobs that release 57def889 stored: ``training_57def889.py KIND STEPS FOLDER``.

It uses only what the manual of that release describes, so every later release must run it. A step needs all
replicas, which makes the result independent of timing. The jobs' descriptions hold a digest of this file, so
do not edit it.

    mixture   FSDP on two ranks, with a ``Mixture`` whose small part repeats
    sharded   two ``Sharded`` streams of unequal lengths, with bookmarks
    unsplit   a DataLoader over one stream, of which each replica trains its share
    hosts     on nodes, of which one reports an ECC error
"""

import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from fthsdp import Mixture, Sharded, Trainer, replica_mesh

WIDTH = 4
KIND, STEPS, FOLDER = sys.argv[1], int(sys.argv[2]), Path(sys.argv[3])


def sample(index):
    return torch.tensor([(31 * index + 7 * column * column) % 101 for column in range(WIDTH)]) / 101


class Stream(IterableDataset):
    def __init__(self, first, count):
        self.first, self.count, self.position = first, count, 0

    def __iter__(self):
        while self.position < self.count:
            self.position += 1
            yield sample(self.first + self.position)
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]
        if self.position:
            (FOLDER / f"bookmark-loaded-{self.first}").touch()


class Unseekable(IterableDataset):
    def __iter__(self):
        return map(sample, range(36))


def data():
    if KIND == "sharded":

        def make(shard, shards):
            return StatefulDataLoader(Stream(50 * shard, 16 + 4 * shard), batch_size=2)

        return Sharded(make, batch_size=2, bookmark_every=2)
    if KIND == "unsplit":
        return DataLoader(Unseekable(), 2)
    parts = [[sample(index) for index in indexes] for indexes in (range(60), range(60, 70))]
    return DataLoader(Mixture(parts, [0.7, 0.3]), 2, shuffle=True)


def main():
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))
    if KIND == "mixture":
        fully_shard(model, mesh=replica_mesh())
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    job = Trainer(model, optimizer, data(), save_every=4, audit=True, config={"min_replicas": 2})
    breaks = KIND == "hosts" and (os.environ["FTHSDP_REPLICA"], os.environ["FTHSDP_LIFE"]) == ("1", "0")
    for step in job.steps(until=STEPS):
        if breaks and job.step == 3:
            raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
        for rows in step:
            step.backward((model(rows) - rows.flip(1)).square().mean())
    lists = {}
    for name, value in model.state_dict().items():
        whole = value.full_tensor() if isinstance(value, DTensor) else value
        lists[name] = whole.flatten().tolist()
    if job.is_main:
        (FOLDER / f"end-{job.step}.json").write_text(json.dumps(lists))
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()  # gloo's threads can abort an interpreter that exits under them


if __name__ == "__main__":
    main()

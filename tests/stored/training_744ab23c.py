"""The script of the jobs with a sampler of their own that release 744ab23c stored: ``sampled.py KIND``.

``train.py`` beside it is ``training_e153df53.py``, whose files steer this script too. Each rank appends its
steps and their rows to a file ``rows-*.jsonl``. The jobs' descriptions hold a digest of both scripts, so do
not edit them.

    padded    a sampler that pads each of two groups to whole batches, and splits by rank
    batched   a batch sampler that repeats a batch to make the ranks' shares equal
    carried   a sampler without ``set_epoch``, whose generator goes on from epoch to epoch
"""

import json
import os
import random
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Sampler

from fthsdp import Trainer, job_size, replica_mesh

ROWS = 45
BATCH = 4
EPOCHS = 5


def group_of(row):
    return row % 3 == 0


class Padded(Sampler):
    epoch = 0

    def __init__(self, rank, num_replicas):
        self.rank, self.num_replicas = rank, num_replicas

    def set_epoch(self, epoch):
        self.epoch = epoch

    def batches(self):
        draws, batches = random.Random(self.epoch), []
        for group in (False, True):
            rows = [row for row in range(ROWS) if group_of(row) == group]
            draws.shuffle(rows)
            rows += rows[: -len(rows) % (BATCH * self.num_replicas)]
            batches += [rows[at : at + BATCH] for at in range(0, len(rows), BATCH)]
        draws.shuffle(batches)
        return batches[self.rank :: self.num_replicas]

    def __iter__(self):
        return (row for batch in self.batches() for row in batch)

    def __len__(self):
        return BATCH * len(self.batches())


class Batched(Padded):
    def batches(self):
        rows = random.Random(self.epoch).sample(range(ROWS), ROWS)
        batches = [rows[at : at + 5] for at in range(0, ROWS, 5)]
        batches += batches[: -len(batches) % self.num_replicas]
        return batches[self.rank :: self.num_replicas]

    def __iter__(self):
        return iter(self.batches())

    def __len__(self):
        return len(self.batches())


class Carried(Sampler):
    def __init__(self):
        self.draws = random.Random(0)

    def __iter__(self):
        return iter(self.draws.sample(range(ROWS), len(self)))

    def __len__(self):
        return 7


def data(kind):
    if kind == "carried":
        return DataLoader(range(ROWS), BATCH, sampler=Carried())
    replica_mesh()
    if kind == "batched":
        return DataLoader(range(ROWS), batch_sampler=Batched(dist.get_rank(), dist.get_world_size()))
    return DataLoader(range(ROWS), BATCH, sampler=Padded(dist.get_rank(), dist.get_world_size()))


def main(kind):
    import train

    torch.set_num_threads(1)
    loader = data(kind)
    model = train.Model(kind)
    optimizer, scheduler = train.optimizer_and_scheduler(model)
    job = Trainer(
        model,
        optimizer,
        loader,
        scheduler=scheduler,
        epochs=EPOCHS if kind == "padded" else None,
        after_update=lambda update: train.note_update(update.step),
        save_every=4,
        config={"min_replicas": job_size().replicas},
    )
    log = Path(f"rows-{os.environ['FTHSDP_REPLICA']}-{os.environ['RANK']}.jsonl")
    for step in job.steps(until=None if kind == "padded" else train.STEPS):
        train.hold(job.step + 1)
        for rows in step:
            step.backward(train.loss_of(model, torch.stack(list(map(train.sample, rows.tolist()))), 0.0))
            if not step.warm_up:
                with log.open("a") as file:
                    print(json.dumps([job.step + 1, rows.tolist()[: step.batch_samples]]), file=file)
    if job.is_main:
        Path("end-0.txt").write_text(json.dumps(train.weights_of(model)))


if __name__ == "__main__":
    main(sys.argv[1])

"""The script of the jobs with default settings that release 9daca2d0 stored: ``plain.py KIND``.

``train.py`` beside it is ``training_e153df53.py``, whose files steer this script too. The jobs' descriptions
hold a digest of both scripts, so do not edit them. Only ``min_replicas`` is no default: it makes the result
independent of timing.

    defaults   a shuffled loader, dropout, and a seed of 64 bits
    grouped    a sampler of its own without a rank, whose epoch ends inside a batch
    newest     a list that is read in order, and no draws, so that any version of torch gives the same result
"""

import json
import random
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader, Sampler

from fthsdp import Trainer, job_size

ROWS = 19
BATCH = 2


class Grouped(Sampler):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(sorted(random.Random(self.epoch).sample(range(ROWS), ROWS), key=lambda row: row % 2))

    def __len__(self):
        return ROWS


def main(kind):
    import train

    torch.set_num_threads(1)
    model = train.Model(kind)
    for number, parameter in enumerate(model.parameters()):
        parameter.data.copy_(torch.arange(number, number + parameter.numel()).sin().view_as(parameter))
    torch.manual_seed(2**63 + 5)
    order = {"defaults": {"shuffle": True}, "grouped": {"sampler": Grouped()}, "newest": {}}[kind]
    optimizer, scheduler = train.optimizer_and_scheduler(model)
    job = Trainer(
        model,
        optimizer,
        DataLoader([train.sample(row) for row in range(ROWS)], BATCH, **order),
        scheduler=scheduler,
        after_update=lambda update: train.note_update(update.step),
        save_every=4,
        config={"min_replicas": job_size().replicas},
    )
    for step in job.steps(until=train.STEPS):
        train.hold(job.step + 1)
        for rows in step:
            step.backward(train.loss_of(model, torch.dropout(rows, 0.25, kind == "defaults"), 0.0))
    if job.is_main:
        Path("end-0.txt").write_text(json.dumps(train.weights_of(model)))


if __name__ == "__main__":
    main(sys.argv[1])

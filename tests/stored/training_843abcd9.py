"""The script of the jobs that store what release 843abcd9 added: ``added.py KIND``.

``train.py`` beside it is ``training_e153df53.py``, whose files steer this script too. The jobs' descriptions
hold a digest of both, so do not edit them.

    scaled    a ``GradScaler`` that doubles its scale every four steps. Its last scale goes to ``scale.txt``
    counted   a custom sampler, whose epochs grow and end the job
    seeded    the seed 7, a shuffled loader, and noise in the dataset and in the loop's body
    chained   ``job.stop()`` in step N if ``stop-N`` exists
"""

import json
import random
import sys
from pathlib import Path

import numpy as np
import torch
import train
from torch.utils.data import DataLoader, Dataset, Sampler

from fthsdp import Trainer


class Growing(Sampler):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 6 + 2 * self.epoch

    def __iter__(self):
        first = self.epoch * (5 + self.epoch)  # where the last epoch has ended
        return (index % train.ROWS for index in range(first, first + len(self)))


class Noisy(Dataset):
    def __len__(self):
        return 16

    def __getitem__(self, index):
        return train.sample(index) + torch.rand(train.WIDTH) + random.random() + np.random.rand()


def data(kind):
    if kind == "seeded":
        return DataLoader(Noisy(), train.BATCH, shuffle=True)
    rows = [train.sample(index) for index in range(train.ROWS)]
    return DataLoader(rows, train.BATCH, sampler=Growing() if kind == "counted" else None)


def main(kind):
    torch.set_num_threads(1)
    model = train.Model(kind)
    if kind == "seeded":
        for seed in (torch.manual_seed, random.seed, np.random.seed):
            seed(7)
    optimizer, scheduler = train.optimizer_and_scheduler(model)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0, growth_interval=4) if kind == "scaled" else None
    job = Trainer(
        model,
        optimizer,
        data(kind),
        scheduler=scheduler,
        scaler=scaler,
        epochs=3 if kind == "counted" else None,
        after_update=lambda update: train.note_update(update.step),
        save_every=4,
    )
    for step in job.steps(until=None if kind == "counted" else train.STEPS):
        train.hold(job.step + 1)
        for rows in step:
            rows = torch.nn.functional.dropout(rows, 0.25, training=kind == "seeded")
            step.backward(train.loss_of(model, rows, 0.0))
        if Path(f"stop-{job.step + 1}").exists() and not step.warm_up:
            job.stop()
    Path("end-0.txt").write_text(json.dumps(train.weights_of(model)))
    if scaler:
        Path("scale.txt").write_text(str(scaler.get_scale()))


if __name__ == "__main__":
    main(sys.argv[1])
